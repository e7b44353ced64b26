"""An import harms neither side, and exits with code 0 only if everything arrived."""

import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace

import pytest
import redis
from tests.support.cli_output import run_cli
from tests.support.import_sources import LIBRARY, contents, fill, raw_client, source_cluster, source_server
from tests.support.real_nodes import Nodes, running_cluster
from tests.support.reference_server import server_program
from tests.support.waiting import until

import comity
from comity.chaos.ports import free_ports
from comity.ops.importer import change_tracker
from comity.ops.importer.change_tracker import ChangeTracker
from comity.ops.transfer.connection import BulkConnection
from comity.security import users
from comity.security.names import ALL_ACL_NAMES, DROPPED_FROM_RULES
from comity.store.introspection.categories import CATEGORIES

REDIS = server_program()
pytestmark = [
    pytest.mark.skipif(REDIS is None, reason="redis-server 7 is not installed"),
    pytest.mark.slow,
    pytest.mark.stable_leader,
]
SETTING = "notify-keyspace-events"


def url(port, login=""):
    return f"redis://{login and f'{login}:pw@'}127.0.0.1:{port}"


def hidden(*names):
    return [f'rename-command {name} ""' for name in names]


@pytest.fixture
def new():
    with source_server(REDIS) as port:
        yield port


@pytest.fixture
def run_import(capsys, new):
    """Return a function that gives the exit code and the error output of an import."""

    def run(source, *options, destination=None):
        code, _, err = run_cli(capsys, "import", source, "--url", destination or url(new), *options)
        return code or 0, err

    return run


@pytest.mark.parametrize("missing", [(), ("DUMP", "MEMORY")], ids=["DUMP", "commands"])
def test_nearly_full_source_evicts_nothing(run_import, new, missing):
    with source_server(REDIS, "maxmemory-policy allkeys-lru", "rdbcompression no", *hidden(*missing)) as port:
        source, value = raw_client(port=port), random.Random(1).randbytes(100_000)
        for number in range(120):
            source.set(f"string{number}", value)
            source.hset(f"hash{number}", "field", value)
        source.set("long", value * 150)
        source.rpush("list", *[value[:25_000]] * 600)
        source.hset("hash", mapping=dict.fromkeys(range(600), value[:25_000]))
        with closing(BulkConnection({"port": port})) as connection:
            source.execute_command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "no")  # Frees its buffer.
            source.config_set("maxmemory", int(connection.info(b"memory")["used_memory"]) + (8 << 20))
            assert run_import(url(port), "--dry-run") == run_import(url(port)) == (0, "")
            assert connection.info(b"stats")["evicted_keys"] == "0"
        source.config_set("maxmemory", 0)
        assert contents(raw_client(port=new)) == contents(source)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGQUIT])
def test_terminated_import_restores_the_notification_setting(new, number):
    with source_server(REDIS, f"{SETTING} Kg") as port:
        source = raw_client(port=port)
        source.set("key", 1)
        source.function_load(LIBRARY)
        # The destination denies the marker key and never answers another write, so the import cannot end.
        raw_client(port=new).execute_command("ACL", "SETUSER", "default", "-set")
        raw_client(port=new).execute_command("CLIENT", "PAUSE", 60_000, "WRITE")
        before = source.config_get(SETTING)
        command = [sys.executable, "-m", "comity", "import", url(port), "--url", url(new)]
        before_test = signal.signal(number, signal.SIG_DFL)  # The import would inherit nohup's setting.
        with subprocess.Popen(command) as process:
            signal.signal(number, before_test)
            try:
                until("the setting changes", lambda: source.config_get(SETTING) != before)
                process.send_signal(number)
                assert process.wait(30) == 128 + number
            finally:
                process.kill()
        assert source.config_get(SETTING) == before


def test_notification_setting_stays_if_other_clients_rely_on_it(new):
    server = raw_client(port=new)
    server.config_set(SETTING, "Kx")
    before = server.config_get(SETTING)
    with server.pubsub() as application, closing(ChangeTracker({"port": new})) as tracker:
        application.subscribe("__keyspace@0__:lease")
        application.get_message(timeout=5)
        tracker.start()
        assert server.config_get(SETTING) == before


def test_notification_setting_is_restored_after_a_busy_script_unless_an_operator_has_changed_it(
    new, monkeypatch
):
    server = raw_client(port=new, retry=None)
    with closing(ChangeTracker({"port": new})) as tracker:
        tracker.start()
        server.config_set(SETTING, "xE")
    assert server.config_get(SETTING)[1] == b"xE"
    server.config_set("busy-reply-threshold", 1)
    with closing(BulkConnection({"port": new})) as busy, closing(BulkConnection({"port": new})) as other:
        clock = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: other.call(b"SCRIPT", b"KILL"))
        monkeypatch.setattr(change_tracker, "time", clock)  # The script runs until the tracker waits for it.
        with closing(ChangeTracker({"port": new})) as tracker:
            tracker.start()
            assert server.config_get(SETTING)[1] == b"AE"
            busy.send([(b"EVAL", b"while true do end", b"0")])
            until("the server is busy", lambda: "BUSY" in str(other.call(b"GET", b"key")))
        list(busy.receive(1))
    assert server.config_get(SETTING)[1] == b"xE"


def test_setting_that_cannot_be_restored_is_reported(new, capsys):
    with closing(ChangeTracker({"port": new})) as tracker:
        tracker.start()
        raw_client(port=new).execute_command("ACL", "SETUSER", "default", "-config")
    assert f'run CONFIG SET {SETTING} "" there' in capsys.readouterr().err


def test_evictions_are_noticed_on_a_destination_that_hides_its_statistics(run_import, new):
    destination, value = raw_client(port=new), random.Random(1).randbytes(10_000)
    destination.execute_command("ACL", "SETUSER", "blind", "on", ">pw", "~*", "+@all", "-@dangerous")
    with source_server(REDIS) as port:
        raw_client(port=port).mset(dict.fromkeys(range(400), value))
        assert run_import(url(port), destination=url(new, "blind")) == (0, "")
        destination.flushall()
        destination.config_set("maxmemory-policy", "allkeys-lru", "maxmemory", "4mb")
        code, err = run_import(url(port), destination=url(new, "blind"))
    assert (code, "and may have evicted them" in err) == (1, True), err


@pytest.mark.parametrize("kept", [0, 2])
def test_stream_whose_pending_entries_were_trimmed_keeps_its_counters(run_import, new, kept):
    with source_server(REDIS, *hidden("DUMP")) as port:
        source = raw_client(port=port)
        for number in range(1, 5):
            source.xadd("jobs", {"n": number}, id=number)
        source.xgroup_create("jobs", "workers", 0)
        source.xreadgroup("workers", "first", {"jobs": ">"}, count=3)
        source.xtrim("jobs", kept, approximate=False)
        assert run_import(url(port)) == (0, "")
        assert contents(raw_client(port=new)) == contents(source)


def test_dry_run_lists_what_a_destination_without_modules_cannot_store(run_import, tmp_path):
    with comity.open(str(tmp_path / "store")) as store:
        client = store.redis()
        for command in (
            "SET plain 1",
            "JSON.SET document $ 1",
            "BF.ADD filter 1",
            "FT.CREATE i SCHEMA f TAG",
        ):
            client.execute_command(*command.split())
        source = f"unix://{client.connection_pool.connection_kwargs['path']}"
        code, err = run_import(source, "--dry-run")
        assert run_import(source) == (code, err)
    assert (code, err.count("the destination has no")) == (1, 3)


def test_every_port_of_comity_leads_to_all_data(run_import, new, tmp_path):
    with ExitStack() as stack:
        nodes = Nodes(tmp_path, 2)
        others = free_ports(4)
        for node, cluster_port, sentinel_port in zip(nodes.all, others[:2], others[2:], strict=True):
            node.flags |= {"cluster_port": cluster_port, "sentinel_port": sentinel_port}
            node.start()
            stack.callback(node.kill)
        for node in nodes.all:
            node.ready()
        source, destination = raw_client(port=nodes.all[0].port), raw_client(port=new)
        keys = dict.fromkeys(range(20), 1)
        for port in others[:3]:
            source.mset(keys)
            destination.flushall()
            assert (run_import(url(port)), destination.dbsize()) == ((0, ""), len(keys))
            source.flushall()
            assert (run_import(url(new), destination=url(port)), source.dbsize()) == ((0, ""), len(keys))
            assert "are the same data" in run_import(url(port), destination=url(others[1]))[1]
        raw_client(port=nodes.all[0].port, db=1).set("hidden", 1)
        source.execute_command("ACL", "SETUSER", "first", "on", ">pw", "~*", "+@all", "db=0")
        assert run_import(url(nodes.all[0].port, "first"), "--database", "0")[0] == 0
        assert run_import(url(nodes.all[0].port, "first"))[0] == 2


def test_server_is_not_imported_into_itself_but_into_another_of_its_databases(run_import, new):
    server = raw_client(port=new)
    fill(server)
    server.execute_command("ACL", "SETUSER", "blind", "on", ">pw", "~*", "+@all", "-@dangerous")
    server.execute_command("ACL", "SETUSER", "narrow", "on", ">pw", "~list*", "+@all")
    server.execute_command("ACL", "SETUSER", "both", "on", ">pw", "~list*", "+@all", "-@dangerous")
    before = contents(server)
    with source_server(REDIS, f"replicaof 127.0.0.1 {new}") as replica:
        server.config_set("repl-diskless-sync-delay", 0)
        until("the replica is current", lambda: b"link_status:up" in raw_client(port=replica).info())
        for source in (f"redis://localhost:{new}", url(new, "blind"), url(new, "narrow"), url(replica)):
            code, err = run_import(source)
            assert (code, "are the same data; name" in err) == (2, True), source
        raw_client(port=replica).execute_command("CLIENT", "PAUSE", 20_000, "WRITE")  # It falls behind.
        assert "are the same data; name" in run_import(url(replica))[1]
        assert "cannot tell" in run_import(url(replica), destination=url(new, "blind"))[1]
    assert "cannot tell" in run_import(url(new, "both"))[1]
    assert "are the same data; name" in run_import(url(new, "both"), "--match", "list*")[1]
    assert run_import(url(new), "--database", "0", destination=f"{url(new)}/1")[0] == 0
    assert contents(server) == contents(raw_client(port=new, db=1)) == before


@pytest.mark.soak
def test_comity_cluster_is_not_imported_into_another_of_its_nodes(run_import, tmp_path):
    with running_cluster(tmp_path, 3) as cluster:
        first, second, _ = cluster.all
        code, err = run_import(url(first.port), destination=url(second.port))
    assert (code, "are the same data; name" in err) == (2, True)


@pytest.mark.parametrize(
    ("rules", "missing", "code", "message"),
    [
        ("+@all -@dangerous", (), 0, ""),
        ("+@read +function|list", (), 1, "other databases may have keys"),
        ("+@read +function|list +info", (), 2, "select"),
        ("+@all -function", (), 1, "function libraries"),
        ("+@all", ("FUNCTION",), 1, "function libraries"),
        ("+@all", ("FUNCTION", "INFO"), 1, "function libraries"),
        ("+@all -@dangerous -cluster", ("HELLO",), 0, ""),
    ],
)
def test_denied_command_leaves_nothing_out_silently(run_import, new, rules, missing, code, message):
    with source_server(
        REDIS,
        f"user reader on >pw ~* {rules}",
        "rename-command FUNCTION F" * ("FUNCTION" in missing),
        *hidden(*set(missing) - {"FUNCTION"}),
    ) as port:
        for number in (0, 5):
            raw_client(port=port, db=number).set("key", number)
        raw_client(port=port).execute_command("F" if "FUNCTION" in missing else "FUNCTION", "LOAD", LIBRARY)
        found, err = run_import(url(port, "reader"))
        assert (found, message in err) == (code, True), err
        if not code:
            assert raw_client(port=new, db=5).get("key") == b"5"
        elif "databases" in message:
            assert run_import(url(port, "reader"), "--database", "0")[0] == 0


def test_cluster_whose_nodes_are_hidden_from_the_user_is_not_taken_for_one_server(run_import):
    with source_cluster(REDIS) as ports:
        raw_client(port=ports[0]).execute_command("ACL", "SETUSER", "reader", "on", ">pw", "~*", "+@read")
        code, err = run_import(url(ports[0], "reader"))
    assert (code, "part of a cluster" in err) == (2, True)


def test_cluster_node_that_tells_nothing_is_recognized_by_its_slots(run_import):
    with source_server(REDIS, "cluster-enabled yes", *hidden("INFO", "HELLO", "CLUSTER")) as port:
        code, err = run_import(url(port))
    assert (code, "may be part of a cluster" in err) == (2, True)


def test_user_imports_through_a_sentinel_without_a_password(run_import, new):
    with source_server(REDIS, "user reader on >pw ~* +@all") as port:
        raw_client(port=port).set("key", 1)
        with source_server(REDIS, f"sentinel monitor main 127.0.0.1 {port} 1", sentinel=True) as sentinel:
            assert run_import(url(sentinel, "reader")) == (0, "")
            assert run_import(url(sentinel, "unknown"))[0] == run_import(url(port, "unknown"))[0] == 2
    assert raw_client(port=new).get("key") == b"1"


def test_source_whose_replies_lack_fields_is_imported(run_import, new, monkeypatch):
    receive = BulkConnection.receive

    def without_fields(reply):
        if not isinstance(reply, list):
            return reply
        for name in (b"groups", b"max-deleted-entry-id", b"entries-read"):
            if name in reply:
                del reply[reply.index(name) : reply.index(name) + 2]
        return [without_fields(each) for each in reply]

    monkeypatch.setattr(BulkConnection, "receive", lambda *args: map(without_fields, receive(*args)))
    with source_server(REDIS, *hidden("DUMP")) as port:
        fill(raw_client(port=port))
        assert run_import(url(port)) == (0, "")
    assert raw_client(port=new).xpending("stream", "group")[0] == 3


@contextmanager
def kvrocks():
    (port,) = free_ports(1)
    with tempfile.TemporaryDirectory() as directory:
        command = ["kvrocks", "--bind", "127.0.0.1", "--port", str(port), "--dir", directory]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            try:
                until("Kvrocks starts", lambda: _answers(port))
                yield port
            finally:
                process.kill()


def _answers(port):
    try:
        return raw_client(port=port, retry=None).ping()
    except redis.ConnectionError:
        return False


@pytest.mark.soak
@pytest.mark.skipif(shutil.which("kvrocks") is None, reason="Kvrocks is not installed")
def test_kvrocks_is_imported_although_it_counts_no_keys_and_ignores_select(run_import, new):
    with kvrocks() as port:
        source, copy = raw_client(port=port), raw_client(port=new)
        fill(source)
        source.setbit("bitmap", 100, 1)
        source.function_load(LIBRARY)
        assert run_import(url(port)) == (0, "")
        assert sorted(copy.keys()) == sorted(source.keys())
        assert copy.xrange("stream") == source.xrange("stream")
        assert (copy.getbit("bitmap", 100), copy.xpending("stream", "group")[0]) == (1, 3)
        assert raw_client(port=new, db=1).dbsize() == 0
        assert run_import(f"{url(port)}/0", destination=f"{url(port)}/1")[0] == 2


@pytest.mark.parametrize("program", [REDIS, shutil.which("valkey-server")], ids=["Redis", "Valkey"])
def test_acl_rules_may_name_every_command_of_the_source(program):
    if program is None:
        pytest.skip("valkey-server is not installed")
    with source_server(program) as port:
        names = raw_client(port=port).execute_command("COMMAND", "LIST")
    for name in names:
        users.serialize(users.read(b"+%b -%b" % (name, name)))
    assert users.read(b"+@all -module|load -@timeseries") == users.read(b"+@all")
    assert not DROPPED_FROM_RULES & ALL_ACL_NAMES.union(f"@{name}" for name in CATEGORIES)
    with pytest.raises(users.RuleError):
        users.read(b"-module|laod")


def test_import_that_fails_after_its_first_key_says_so(run_import, monkeypatch):
    def fail(_target):
        raise redis.ConnectionError("lost")

    monkeypatch.setattr("comity.ops.transfer.target.Target.verify", fail)
    with source_server(REDIS) as port:
        assert "partly imported" not in run_import(url(port))[1]
        raw_client(port=port).set("key", 1)
        code, err = run_import(url(port))
        assert (code, "partly imported" in err) == (2, True)
