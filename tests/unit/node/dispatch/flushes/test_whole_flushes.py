"""A flush empties every keyspace without a mark at one instant, or deletes nothing."""

import json

import pytest
from msgspec.structs import replace
from tests.support.backend_cluster import BackendCluster
from tests.support.memory_client import OK, Client, started
from tests.support.old_logs import restart_with_this_release, running_in
from tests.support.waiting import run_until

from comity.formats.versions import FLOOR
from comity.keyspaces import migrations
from comity.keyspaces.spared import EARLIER_SETTING
from comity.store.old_formats import WITH_SPARED_KEYSPACES

FLUSHES = [
    ["{}"],
    ["CLIENT ONCE me 1 {}"],
    ["MULTI", "{}", "EXEC"],
    ["EVAL return(redis.call('{}')) 0"],
    ["EVAL return(redis.call('{}')) 1 none:k"],
]


def client_of(cluster, *keyspaces):
    for each in keyspaces:
        cluster.migrate(f"CREATE {each}")
    return Client(cluster)


def left_by(client, flush, *names):
    """Return which of these keyspaces keep a key through a flush."""
    assert client.pipeline(*[f"SET {name}:k v" for name in names]) == [OK] * len(names)
    assert client(flush) == OK
    return [name for name in names if client(f"EXISTS {name}:k")]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("commands", FLUSHES)
@pytest.mark.parametrize(("flush", "left"), [("FLUSHDB", [b"all:k", b"db:k"]), ("FLUSHALL", [b"all:k"])])
def test_flush_spares_only_marked_keyspaces(commands, flush, left):
    client = client_of(
        started(1, BackendCluster), "none SHARDS 2", "db SPAREDFROM flushdb", "all SPAREDFROM all"
    )
    assert client("MSET k v none:k v none:j v db:k v all:k v") == OK
    assert client.pipeline(*[each.format(flush) for each in commands])[-1] in (OK, [OK])
    assert sorted(client("KEYS *")) == left


def test_frozen_shard_of_a_scripts_flush_is_found_again_by_its_number(monkeypatch):
    """Otherwise a script that meets the freeze fails with LOADING, instead of waiting for the cutover."""
    cluster = started(1, BackendCluster)
    client, router = client_of(cluster, "moving"), cluster.hosts[1].router
    monkeypatch.setattr(migrations, "cut_over", lambda *_: None)
    client.send("KEYSPACE ALTER moving SHARDS 2")
    run_until(cluster.run, lambda: router.migrating_placeholder in router.flushed_groups())
    groups = list(router.flushed_groups())
    assert [router.serving_handle(each.number) for each in groups] == groups


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["paxos", "quorum", "gossip", "primary-backup OPTION mode async"])
def test_keyspace_without_transactions_is_emptied_or_the_flush_is_rejected_whole(mode):
    client = client_of(started(3, BackendCluster), "strong", f"weak REPLICATION {mode}")
    assert left_by(client, "FLUSHDB", "plain", "strong", "weak") == []
    assert client.pipeline("SET k v", "SET weak:k v") == [OK, OK]
    assert "nothing was done" in client.pipeline("MULTI", "FLUSHDB", "EXEC")[-1]
    assert "nothing was done" in client("EVAL return(redis.call('flushdb')) 0")
    assert client("DBSIZE") == 2


def test_script_in_a_spared_keyspace_cannot_flush():
    client = client_of(started(1, BackendCluster), "x SPAREDFROM all")
    assert client("MSET k v x:k v") == OK
    assert "nothing was done" in client("EVAL redis.call('del',KEYS[1])redis.pcall('flushdb') 1 x:k")
    assert client("DBSIZE") == 2


@pytest.mark.slow
@pytest.mark.parametrize("flush", ["FLUSHDB", "FLUSHALL", "CLIENT ONCE me 1 FLUSHALL"])
def test_flush_deletes_and_locks_nothing_while_a_keyspace_is_down(flush):
    cluster = started(3, BackendCluster)
    client = client_of(cluster, "lone NODES 3")
    assert client("MSET k v lone:k v") == OK
    cluster.kill(3)
    cluster.elect()
    client.send(flush)
    cluster.run(1500)
    assert Client(cluster)("GET k", within_ms=100) == b"v"
    assert client.receive(within_ms=10_000)[0].startswith(("CLUSTERDOWN", "TRYAGAIN"))
    assert client("GET k") == b"v"


def test_retry_of_flushall_spares_later_writes_after_a_swap():
    cluster = started(1)
    zero, one = Client(cluster), Client(cluster, 1, 1)
    assert one.pipeline("SET k old", "CLIENT ONCE me 1 FLUSHALL", "SET k new", "SWAPDB 0 1") == [OK] * 4
    assert one("CLIENT ONCE me 1 FLUSHALL") == OK
    assert zero("GET k") == b"new"


@pytest.mark.slow
def test_mark_can_be_seen_set_and_cleared_and_ends_with_its_keyspace():
    cluster = started(1, BackendCluster)
    client = client_of(cluster, "x REPLICATION paxos")
    assert client("CONFIG SET x:comity-spared-from all") == OK
    cluster.migrate("ALTER x REPLICATION quorum SHARDS 2")
    assert json.loads(client("KEYSPACE INFO x"))["spared_from"] == "all"
    assert left_by(client, "FLUSHALL", "x") == ["x"]
    assert client("CONFIG RESET 0 x:comity-spared-from") == OK
    assert left_by(client, "FLUSHDB", "x") == []
    assert client("CONFIG SET x:comity-spared-from all") == OK
    cluster.migrate("DROP x KEEP")
    assert left_by(client, "FLUSHDB", "x") == []
    cluster.migrate("CREATE x")
    assert left_by(client, "FLUSHDB", "x") == []


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("CONFIG SET comity-spared-from all", "only a named keyspace"),
        ("CONFIG SET default:comity-spared-from all", "only a named keyspace"),
        ("CONFIG SET :db1:comity-spared-from all", "only a named keyspace"),
        ("CONFIG SET x:comity-spared-from all", "there is no keyspace"),
        ("KEYSPACE CREATE :db1 SPAREDFROM all", "only a named keyspace"),
        ("KEYSPACE CREATE x SPAREDFROM yes", "none, flushdb, all"),
    ],
)
def test_mark_that_would_spare_nothing_is_rejected(command, error):
    assert error in Client(started(1))(command)


@pytest.mark.slow
@pytest.mark.parametrize(("setting", "is_half_raised"), [("no", False), ("yes", False), ("no", True)])
def test_raised_data_is_spared_by_the_flushes_that_have_spared_it(setting, is_half_raised, monkeypatch):
    """Data is half raised if an earlier release has raised its logs, and stopped before it had a leader."""
    with running_in(WITH_SPARED_KEYSPACES - 1, monkeypatch) as formats:
        cluster = started(3, BackendCluster, formats=formats, keyspaces=("default", "static"))
        client_of(cluster, "old", "kept")
        cluster.migrate("DROP kept KEEP")
        metadata = cluster.hosts[cluster.elect()].metadata_group
        metadata.propose(replace(metadata.catalogue, settings={EARLIER_SETTING: setting}), lambda _: None)
        cluster.run(500)
    for host in cluster.hosts.values() if is_half_raised else ():
        host.wal.change_format(FLOOR)
    cluster.run(100)
    restart_with_this_release(cluster)
    client, names = client_of(cluster, "new"), ["old", "static"]
    assert left_by(client, "FLUSHDB", *names, "kept", "new") == names
    assert left_by(client, "FLUSHALL", *names, "kept", "new") == (names if setting == "no" else [])
    assert EARLIER_SETTING not in cluster.hosts[1].metadata_group.catalogue.settings


def test_static_keyspace_of_a_new_cluster_has_no_mark():
    assert left_by(Client(started(1, keyspaces=("default", "static"))), "FLUSHDB", "static") == []
