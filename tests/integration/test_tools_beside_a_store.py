"""Every tool that reads or deletes keys leaves an etcd store alone, unless it copies a whole cluster."""

import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest
from tests.support.cli_output import output_of, run_in_process
from tests.support.etcd_stores import JOBS, KEY, NAME, VALUE
from tests.support.followers import follower
from tests.support.import_sources import raw_client, source_server
from tests.support.reference_server import running, server_program
from tests.support.waiting import until

from comity.chaos.cluster import Cluster
from comity.cli.main import SECTIONS
from comity.ops.restore.events import recorded_events

REDIS = server_program()
pytestmark = [pytest.mark.slow, pytest.mark.skipif(REDIS is None, reason="redis-server 7 is not installed")]


def start_node(stack):
    cluster = stack.enter_context(Cluster(1))
    cluster.start()
    return f"redis://{cluster.node(1).endpoint.redis_address}", stack.enter_context(
        cluster.node(1).client(20.0)
    )


def create_store(client, value=VALUE, mark="reserved"):
    for command in (
        f"KEYSPACE CREATE etcd SHARDS 1 SPAREDFROM {mark}",
        f"REV.OPEN {KEY} cluster 0 NEW",
        f"REV.PUT {KEY} {NAME} {value}",
    ):
        client.execute_command(*command.split())


def rows_of(client):
    return client.execute_command("REV.RANGE", KEY, NAME)[4]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        url, client = start_node(stack)
        create_store(client)
        client.execute_command("ACL", "SETUSER", "jobs", "on", ">pw", *JOBS.split())
        client.config_set("comity-changes", "yes")
        port = stack.enter_context(source_server(REDIS, "repl-diskless-sync-delay 0"))
        yield SimpleNamespace(
            url=url,
            client=client,
            redis_url=f"redis://127.0.0.1:{port}",
            redis=stack.enter_context(raw_client(port=port)),
            folder=tmp_path_factory.mktemp("tools"),
        )


@pytest.fixture(autouse=True)
def private_directories(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delenv("COMITY_URL", raising=False)


def shell(site):
    words = sys.executable, "-m", "comity", "cli", "--url", site.url
    done = subprocess.run(
        words, input=f"KEYS *\nDUMP {KEY}\nDEL {KEY}\n", capture_output=True, text=True, check=False
    )
    assert (done.stdout.split(), done.stderr.count("holds an etcd store")) == (["own"], 2)
    return done.stdout


def export(site):
    text = output_of("export", path := site.folder / "export.rdb", "--url", site.url)
    assert "holds only Redis's keys" in text
    if (valkey := shutil.which("valkey-server")) is None:
        pytest.skip("valkey-server is not installed")
    with contextmanager(running)(valkey, "--dir", str(path.parent), "--dbfilename", path.name) as port:
        assert output_of("diff", site.url, f"127.0.0.1:{port}").startswith("read 1 key")
    return text + path.read_text("latin-1")


def sync(site):
    path, client = site.folder / "sync.rdb", REDIS.replace("-server", "-cli")
    subprocess.run([client, "-u", site.url, "--rdb", path], check=True, capture_output=True, timeout=60)
    assert b"own" in path.read_bytes()
    return path.read_text("latin-1")


def import_once(site):
    site.redis.mset({KEY: "from Redis", "other": "v"})
    text = output_of("import", site.redis_url, "--url", site.url, "--overwrite", code=1)
    assert "its keyspace holds an etcd store" in text
    assert site.client.get("other") == b"v"
    site.redis.flushall()
    text += output_of("import", site.url, "--url", site.redis_url)
    assert "not copied: the etcd store in keyspace 'etcd'" in text
    assert sorted(site.redis.keys()) == [b"other", b"own"]
    return text


def follow_redis(site):
    site.redis.set("other", "v")
    with follower("import", site.redis_url, "--url", site.url, "--follow", "--replace-all"):
        assert site.client.keys() == [b"other"]
        site.redis.flushall()
        until("the flush arrives", lambda: not site.client.dbsize())
    return ""


def cut_over_to_redis(site):
    with follower("import", site.url, "--url", site.redis_url, "--follow"):
        text = output_of("cutover")
    try:
        assert site.redis.keys() == [b"own"]
        assert site.client.execute_command("REV.GRANT", KEY, 600, "ID", 1)[1] == 1
        assert site.client.execute_command("REV.REVOKE", KEY, 1)
        assert "READONLY" in output_of("cli", "--url", site.url, "SET", "own", "late", code=1)
    finally:
        output_of("cutover", "--lift", site.url)
    return text


def compare(site):
    site.redis.set("own", "v")
    return output_of("diff", site.url, site.redis_url)


def changes(site):
    words = "changes", "--start", "contents", "--no-follow", "--url"
    text = output_of(*words, site.url, "0")
    assert "own" in text
    refused = run_in_process(*words, site.url.replace("//", "//jobs:pw@"), "etcd")
    assert "holds an etcd store" in refused.stderr
    return text + refused.stdout


def undo_flush(site):
    backup = (site.folder / "backup").as_uri()
    output_of("backup", "start", backup, "--url", site.url, "--spool", site.folder)
    try:
        site.client.flushall()
        event = recorded_events(site.url)[-1].number
        text = output_of("restore", backup, "--url", site.url, "--before", event, "--yes")
        assert site.client.keys() == [b"own"]
        words = "restore", backup, "--url", site.url, "--keyspace", "etcd", "--as-database", 9
        refused = run_in_process(*words)
        assert (refused.returncode, "--as" in refused.stderr) == (2, True), refused.stderr
    finally:
        output_of("backup", "stop", "--url", site.url)
    return text


def drop(site):
    words = "keyspace", "drop", "etcd", "--url", site.url
    texts = [
        output_of(*words, code=2),
        output_of(*words, "--delete", code=2),
        output_of(*words, "--keep", code=2),
    ]
    assert all("holds an etcd store" in each for each in texts)
    return "".join(texts)


def observe(site):
    commands = (
        "status --json",
        "scrub",
        "shards",
        "explain etcd",
        "keyspace list",
        "logs",
        "probe --seconds 1",
    )
    return "".join(output_of(*each.split(), "--url", site.url) for each in commands)


TOOLS = {
    shell: {"cli"},
    export: {"export"},
    sync: set(),
    import_once: {"import"},
    follow_redis: {"import"},
    cut_over_to_redis: {"cutover"},
    compare: {"diff"},
    changes: {"changes"},
    undo_flush: {"backup", "restore"},
    drop: {"keyspace"},
    observe: {"shards", "explain"},
}
"""Each use of tools, with the commands that it covers."""


def test_every_command_for_data_is_covered():
    """A promotion copies a store on purpose; see test_etcd_copies.py."""
    assert set().union(*TOOLS.values(), ["promote"]) == SECTIONS["Data"].keys()


@pytest.mark.parametrize("tool", TOOLS, ids=lambda tool: tool.__name__)
def test_tool_neither_shows_nor_changes_the_store(site, tool):
    site.redis.flushall()
    site.client.flushall()
    site.client.set("own", "v")
    before = site.client.execute_command("REV.RANGE", KEY, "", "PREFIX")
    shown = tool(site)
    assert NAME not in shown
    assert VALUE not in shown
    assert site.client.execute_command("REV.RANGE", KEY, "", "PREFIX") == before


def test_import_between_clusters_copies_a_store_but_replaces_one_only_on_request(site):
    with ExitStack() as stack:
        url, client = start_node(stack)
        create_store(client, "its-own")
        own, words = rows_of(client), ("import", site.url, "--url", url)
        assert "--overwrite" in output_of(*words, code=2)
        assert "etcd store in keyspace 'etcd'" in output_of(*words, "--follow", code=2)
        assert KEY in output_of("diff", site.url, url, code=1)
        assert rows_of(client) == own

        output_of("keyspace", "drop", "etcd", "--delete", "--etcd-store", "--wait", "--url", url)
        output_of(*words)
        assert rows_of(client) == rows_of(site.client)
        assert "no differences" in output_of("diff", site.url, url)
        assert "holds an etcd store" in output_of("cli", "--url", url, "DEL", KEY, code=1)

        client.execute_command("REV.PUT", KEY, NAME, "changed")
        with follower(*words, "--follow", "--replace-all"):
            assert rows_of(client) == rows_of(site.client)


def test_source_without_a_reserved_store_replaces_one_only_on_request(site):
    """No store of format 17 is reserved."""
    with ExitStack() as stack:
        url, client = start_node(stack)
        own, words = rows_of(site.client), ("import", url, "--url", site.url)
        site.client.flushall()
        assert "the source is empty" in output_of(*words, "--follow", "--standby", "--replace-all", code=2)

        create_store(client, "unreserved", mark="all")
        assert "--overwrite" in output_of(*words, code=2)
        assert "etcd store in keyspace 'etcd'" in output_of(*words, "--follow", code=2)
        assert rows_of(site.client) == own

        output_of(*words, "--overwrite")
        assert rows_of(site.client) == rows_of(client)
