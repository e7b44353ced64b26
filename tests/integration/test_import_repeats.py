"""An import undoes no write to the destination, and says what it leaves behind."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
import redis
from tests.support.cli_output import run_cli
from tests.support.import_sources import LIBRARY, contents, fill, fill_large, raw_client, source_server
from tests.support.real_nodes import running_node
from tests.support.reference_server import server_program

from comity.ops.importer import key_copier
from comity.ops.transfer.target import Target

REDIS = server_program()
pytestmark = [pytest.mark.skipif(REDIS is None, reason="redis-server 7 is not installed"), pytest.mark.slow]
FORMS = pytest.mark.parametrize("form", ["live", "rdb", "aof"])


@pytest.fixture(scope="module")
def port(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node:
        yield node.start().ready().port


@pytest.fixture
def move(port, capsys):
    """Yield an empty source and destination, and a function that imports one into the other."""
    new = raw_client(port=port)
    new.flushall()
    new.execute_command("FUNCTION", "FLUSH")
    with source_server(REDIS, "appendonly yes", "appendfsync always") as source_port:
        old = raw_client(port=source_port)
        directory, url = Path(old.config_get("dir")[1].decode()), f"redis://127.0.0.1:{source_port}"
        sources = {"live": url, "rdb": directory / "dump.rdb", "aof": directory / "appendonlydir"}

        def run(form, *options, source="", into=""):
            old.save()
            words = f"{sources[form]}{source}", "--url", f"redis://127.0.0.1:{port}{into}", *options
            code, out, err = run_cli(capsys, "import", *words)
            return code or 0, out + err

        yield SimpleNamespace(old=old, new=new, run=run, source_port=source_port)


@pytest.mark.parametrize(
    ("form", "write"),
    [
        ("live", "SET a newer"),
        ("rdb", "SADD s newer"),
        ("aof", "EXPIRE a 1000"),
        ("rdb", "DEL a"),
        ("live", "DEL a s"),
    ],
)
def test_repeated_import_undoes_a_write_only_with_overwrite(move, form, write):
    move.old.set("a", 1)
    move.old.sadd("s", 1)
    assert move.run(form)[0] == 0
    move.new.execute_command(*write.split())
    before = contents(move.new)
    for options, expected in ((), 2), (("--dry-run",), 1):
        code, said = move.run(form, *options)
        assert (code, "Pass --overwrite" in said, contents(move.new)) == (expected, True, before), said
    assert (move.run(form, "--overwrite")[0], contents(move.new)) == (0, contents(move.old))


@FORMS
def test_import_beside_other_keys_works_and_can_be_repeated_while_nothing_has_changed(move, form):
    move.new.set("other", 1)
    fill(move.old)
    move.old.delete("stream")  # A replay gives its pending entries other delivery times.
    fill_large(move.old, field_ttls=False)
    move.old.function_load(LIBRARY)
    for _ in range(2):
        code, said = move.run(form)
        assert code == 0, said
    assert (move.new.delete("other"), contents(move.new)) == (1, contents(move.old))


@FORMS
def test_interrupted_import_is_continued_unless_its_keys_have_changed(move, form, monkeypatch):
    move.old.mset({"a": 1, "b": 2})
    with monkeypatch.context() as patch:
        patch.setattr(Target, "verify", lambda target: (target.flush(), Path("missing").stat()))
        assert "partly imported" in move.run(form, "--match", "a")[1]
    move.new.set("a", "newer")
    assert (move.run(form)[0], move.new.mget("a", "b")) == (2, [b"newer", None])
    move.new.set("a", 1)
    assert (move.run(form)[0], move.new.mget("a", "b")) == (0, [b"1", b"2"])


@FORMS
def test_newer_function_library_is_kept(move, form):
    move.old.function_load(LIBRARY)
    move.new.function_load(LIBRARY.replace("return 1", "return 2"))
    code, said = move.run(form)
    assert (code, "library 'l'" in said, move.new.fcall("one", 0)) == (2, True, 2)


@pytest.mark.parametrize(
    ("form", "source", "into"), [("live", "/0", ""), ("rdb", "", "/3"), ("aof", "", "/3")]
)
def test_import_that_would_lack_a_database_writes_nothing_unless_one_is_chosen(
    move, port, form, source, into
):
    destination = raw_client(port=port, db=int(into[1:] or 0))
    move.old.set("a", 1)
    raw_client(port=move.source_port, db=2).set("b", 1)
    code, said = move.run(form, source=source, into=into)
    assert (code, "databases (2)" in said, "--database 0" in said, destination.keys()) == (2, True, True, [])
    assert (move.run(form, "--database", "0", source=source, into=into)[0], destination.keys()) == (0, [b"a"])


def test_source_url_and_option_that_name_different_databases_are_rejected(move):
    code, said = move.run("live", "--database", "2", source="/1")
    assert (code, "but --database names 2" in said) == (2, True)


def test_users_and_settings_that_the_destination_lacks_are_named(move):
    assert "not copied" not in move.run("live")[1]
    move.old.execute_command("ACL", "SETUSER", "app", "on", ">secret")
    move.old.config_set("notify-keyspace-events", "Ex", "maxmemory-policy", "allkeys-lru")
    move.new.config_set("maxmemory-policy", "allkeys-lru")
    code, said = move.run("live", "--json")
    move.new.config_set("maxmemory-policy", "noeviction")
    assert (code, json.loads(said)["left_behind"]) == (
        0,
        ["user 'app'", "setting notify-keyspace-events 'xE'"],
    )
    assert "not copied: user 'app'" in move.run("live")[1]


@pytest.mark.parametrize("has_dump", [True, False])
def test_what_newer_servers_add_to_sets_and_streams_is_reported(move, monkeypatch, has_dump):
    call, replies = key_copier.KeyCopier._reply_to, key_copier.KeyCopier._replies

    def newer_reply(copier, command):
        if command[0] == b"SPTTL":
            return [5000 if command[1] == b"expiring" else -1]
        reply = call(copier, command)
        return [*reply, b"iids-tracked", 1] if command == (b"XINFO", b"STREAM", b"events") else reply

    def newer_dumps(copier, commands):
        for command, reply in zip(commands, replies(copier, commands), strict=True):
            if command[0] == b"DUMP" and not has_dump:
                yield redis.ResponseError("unknown command")
            elif command[0] == b"DUMP" and command[1] != b"plain":
                yield bytes((34 if command[1] == b"expiring" else 26,)) + reply[1:]
            else:
                yield reply

    monkeypatch.setattr(key_copier.KeyCopier, "_reply_to", newer_reply)
    monkeypatch.setattr(key_copier.KeyCopier, "_replies", newer_dumps)
    for key in "expiring", "plain":
        move.old.sadd(key, "member")
    move.old.xadd("events", {"a": 1})
    code, said = move.run("live")
    assert (code, sorted(move.new.keys())) == (1, [b"events", b"plain"])
    assert ("TTLs" in said, "XADD IDMP" in said) == (True, True)
