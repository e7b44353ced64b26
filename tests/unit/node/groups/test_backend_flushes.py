"""A flush that the backend executes page by page has the effects of one that deletes each key."""

import random

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster
from tests.support.memory_client import OK, Client, started

from comity.node.groups.external.layout import DIVIDED, NODES
from comity.protocols.engine.contract import MARKS, VALUES, EngineError, Rejected, Unavailable
from comity.simulator.runtime.external_backend import SimulatedEngine
from comity.units import SECOND_NS

pytestmark = pytest.mark.slow

DELETE_VALUES = SimulatedEngine.delete_values
FILL = ["MSET", *[f"key{number // 2}" for number in range(20)]]


def with_backend(**options):
    """Database 1 is in a backend that only node 2 calls."""
    cluster = started(2, BackendCluster, **options)
    cluster.run(400)
    cluster.migrate(f"ALTER :db1 {ENGINE} SHARDS 1 REPLICAS 1 NODES 2")
    return cluster


@pytest.fixture(scope="module")
def cluster():
    return with_backend()


def data_rows(cluster):
    places = [place for rows in cluster.foreign.rows.values() for place in rows]
    return [place for place in places if place.startswith((VALUES, NODES, DIVIDED))]


@pytest.mark.parametrize("seed", range(6))
def test_flush_leaves_no_rows_and_aborts_exactly_the_watches_of_its_keys(cluster, monkeypatch, seed):
    stream, client = random.Random(seed), Client(cluster, 1 + seed % 2, 1)
    watchers, divided = [], set()
    for key in [f"key{seed}.{number}" for number in range(12)]:
        size, is_watched_first = stream.choice((0, 0, 1, 1, 300)), stream.random() < 0.7
        watcher = Client(cluster, stream.choice((1, 2)), 1)
        steps = [(watcher, ["WATCH", key]), *[(client, ["RPUSH", key, *range(size)])] * bool(size)]
        for sender, command in steps if is_watched_first else reversed(steps):
            assert sender(command) in (OK, size)
        watchers.append((watcher, size))
        divided |= {key.encode()} if size == 300 else set()
    commit, named = cluster.foreign.commit, set()

    def record(space, changes):
        named.update(row.place[9:] for row in changes.rows if row.place.startswith(VALUES))
        return commit(space, changes)

    monkeypatch.setattr(cluster.foreign, "commit", record)
    assert client("FLUSHDB") == OK
    assert (data_rows(cluster), named) == ([], divided)
    for watcher, size in watchers:
        assert watcher.pipeline("MULTI", "PING", "EXEC")[2] == (None if size else [b"PONG"])


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("node", [1, 2])
def test_delayed_page_deletes_nothing_after_the_reply(cluster, monkeypatch, node):
    client, delayed = Client(cluster, node, 1), []

    def delay_first(*call):
        if delayed:
            return DELETE_VALUES(*call)
        delayed.append(call)
        raise EngineError("the connection broke")

    monkeypatch.setattr(SimulatedEngine, "delete_values", delay_first)
    assert client.pipeline(FILL, "FLUSHDB", "DBSIZE", FILL) == [OK, OK, 0, OK]
    DELETE_VALUES(*delayed[0])
    assert client("DBSIZE") == 10


@pytest.mark.parametrize(
    ("pages", "error", "reply"),
    [
        (0, EngineError, "INDETERMINATE"),
        (0, Unavailable, "CLUSTERDOWN"),
        (0, Rejected, "ERR"),
        (1, Rejected, "INDETERMINATE"),
    ],
)
def test_failed_flush_says_whether_keys_may_be_gone(cluster, monkeypatch, pages, error, reply):
    client, calls = Client(cluster, 2, 1), []

    def fail(*call):
        calls.append(call)
        if len(calls) > pages:
            raise error("trouble")
        return DELETE_VALUES(*call)

    monkeypatch.setattr(SimulatedEngine, "delete_values", fail)
    assert client(FILL) == OK
    assert client("FLUSHDB", within_ms=20_000).startswith(reply)


def test_flush_invalidates_broadcast_caches_at_another_node():
    cluster = with_backend()
    writer, cache = Client(cluster, 2, 1), Client(cluster, 1, 1)
    assert writer(FILL) == OK
    cache.pipeline("HELLO 3", "CLIENT TRACKING ON BCAST")
    cluster.run(3000)
    cluster.received(1, cache.connection)
    assert writer("FLUSHDB") == OK
    cluster.run(50)
    assert b"invalidate" in cluster.received(1, cache.connection)


def test_keys_are_listed_for_a_driver_that_cannot_delete_pages(monkeypatch):
    monkeypatch.delattr(SimulatedEngine, "delete_values")
    cluster = with_backend()
    assert Client(cluster, 1, 1).pipeline(FILL, "FLUSHDB") == [OK, OK]
    assert data_rows(cluster) == []


def test_client_cannot_send_a_page(cluster):
    assert Client(cluster, 2, 1)("FLUSHDB PAGE 0") == "ERR syntax error"


def test_flush_during_a_migration_marks_each_key(monkeypatch):
    cluster = with_backend()
    client = Client(cluster, 1, 1)
    assert client(FILL) == OK
    (group,) = [each for each in cluster.hosts[2].router.replicas.values() if each.is_external]
    follow = group.set_catalogue_version
    monkeypatch.setattr(
        group, "set_catalogue_version", lambda version, leaving: follow(version, leaving=True)
    )
    follow(group.core.space.epoch, leaving=True)
    assert client("FLUSHDB") == OK
    assert data_rows(cluster) == []
    assert sum(place.startswith(MARKS) for place in cluster.foreign.rows[group.core.space.name]) == 10


@pytest.mark.parametrize(("error", "reply"), [(Unavailable, OK), (EngineError, "INDETERMINATE")])
@pytest.mark.parametrize("is_in_call", [False, True])
def test_failing_flush_is_answered_when_its_keyspace_is_dropped(monkeypatch, error, reply, is_in_call):
    cluster = started(3, BackendCluster)
    cluster.run(400)
    cluster.migrate(f"CREATE far {ENGINE} SHARDS 1 REPLICAS 1 NODES 3")
    client, calls = Client(cluster, 3), []

    def fail(*call):
        calls.append(call)
        raise error("trouble")

    monkeypatch.setattr(SimulatedEngine, "delete_values", fail)
    monkeypatch.setattr("comity.node.groups.external.flush_pages.RETRY_NS", SECOND_NS)
    client.send("FLUSHALL")
    cluster.run(200)
    assert calls
    if is_in_call:
        cluster.delayed = []
        cluster.run(1000)
    assert Client(cluster, 1)("KEYSPACE DROP far DELETE") == OK
    cluster.run(200)
    assert not any(each.is_external for each in cluster.hosts[3].router.replicas.values())
    monkeypatch.setattr(SimulatedEngine, "read", fail)
    monkeypatch.setattr(SimulatedEngine, "write", fail)
    cluster.release_calls()
    (answer,) = client.receive(within_ms=10_000)
    assert answer.startswith(reply)
