"""Migration sources track whether they are frozen, and which keys were written since they were copied."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.control.migration.keyed_source import KeyedSource
from comity.node.control.migration.log_source import LogSource
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.runtime.messages.core import DirtyKeysRequest, DirtyKeysResponse
from comity.store.machine import migration_cursor
from comity.store.state import key_backlog

OK = b"+OK\r\n"


def test_cancelled_freeze_does_not_complete_the_next_freeze() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    source = LogSource(cluster.hosts[leader].default, b"k:", lambda _: None)
    source.freeze(1, ())
    source.unfreeze()
    cluster.run(100)
    assert not source.frozen
    source.freeze(2, ())
    cluster.run(100)
    assert source.frozen


def test_leaderless_source_polls_its_replicas_again_after_a_cancelled_freeze() -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", "paxos"), within_ms=2000) == OK
    cluster.run(500)
    host = cluster.hosts[1]
    group = host.router.tables[0].route_key(b"k:1")
    assert isinstance(group, KeyedReplica)
    source = KeyedSource(group, b"k:", 7, host.reconciler.migration_workers.feeds, lambda _: None)
    source.freeze(5, ())
    for _ in range(2):
        for node, replica in source.replicas.items():
            source.on_page(node, DirtyKeysResponse(7, replica.request_number, [], more=False, over=True))
        source.collect_changes()
    assert source.frozen
    source.unfreeze()
    source.freeze(9, ())
    assert not source.frozen


def test_stalled_migration_buffers_only_the_names_of_written_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster(1)
    cluster.elect()
    machine = cluster.hosts[1].default.machine
    cursor = migration_cursor.MigrationCursor(machine.context, b"k:")
    assert cursor.next(512) == []
    machine.migration_cursors.append(cursor)
    for number in range(20):
        assert cluster.call(1, ("SET", f"k:{number}", "x"), within_ms=500) == OK
        cursor.on_flush()
        assert len(cursor._flushed_changes) <= migration_cursor.MAX_QUEUED_FLUSHES
    found = {key for key, _ in cursor.next(512)} | {key for key, _ in cursor.next(512)}
    assert found == {b"k:%d" % number for number in range(20)}
    monkeypatch.setattr(key_backlog, "MAX_BACKLOG_BYTES", 10 * key_backlog.ENTRY_BYTES)
    for _ in range(4):
        cursor.on_flush()
    assert cursor.lost_reason == migration_cursor.OVERFLOWED
    assert not cursor.is_drained
    assert cursor.next(512) == []


@pytest.mark.slow
def test_dirty_keys_response_of_a_gossip_replica_carries_a_session_token() -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", "gossip"), within_ms=2000) == OK
    cluster.run(1000)
    host = cluster.hosts[3]
    number = host.router.tables[0].route_key(b"k:1").number
    feeds, responses = host.reconciler.migration_workers.feeds, list[DirtyKeysResponse]()
    feeds._sources.add(number)
    feeds.fetch_page(number, DirtyKeysRequest(7, 1, 1 << 40), responses.append)
    assert cluster.call(3, ("INCR", "k:1")) == b":1\r\n"
    feeds.fetch_page(number, DirtyKeysRequest(7, 2, 1 << 40), responses.append)
    cluster.turn(3)
    assert [(each.keys, each.over) for each in responses] == [([], False), ([b"k:1"], False)]
    assert responses[1].token


def test_writes_keep_their_order_at_a_node_that_missed_a_cancelled_freeze(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    cluster.run(500)
    late = next(node for node in cluster.hosts if node != leader)
    host, connection = cluster.hosts[leader], cluster.connect(late)
    with monkeypatch.context() as patch:
        patch.setattr(host.default.writes.proposer, "on_forward", lambda *_: None)
        cluster.send(late, connection, ("RPUSH", "list", "first"))
        cluster.cut = {(leader, late)}
        for length in (10, 20):
            cluster.send(leader, cluster.connect(leader), ("CONFIG", "SET", "slowlog-max-len", length))
            cluster.run(20)
        LogSource(host.default, b"k:", lambda _: None).freeze(host.context.catalogue_version, ())
        cluster.run(5)
        assert cluster.hosts[late].context.catalogue_version == host.context.catalogue_version - 2
        cluster.cut = set()
        while cluster.hosts[late].context.catalogue_version < host.context.catalogue_version:
            cluster.run(1)
        cluster.send(late, connection, ("RPUSH", "list", "second"))
    cluster.run(2000)
    assert cluster.received(late, connection) == b":1\r\n:2\r\n"
    assert cluster.call(late, ("LINDEX", "list", 0)) == b"$5\r\nfirst\r\n"


@pytest.mark.parametrize("mode", ["paxos", "quorum"])
def test_key_is_read_again_for_a_replica_that_began_to_track_writes_after_the_read(mode: str) -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", mode), within_ms=2000) == OK
    host = cluster.hosts[1]
    group = host.router.tables[0].route_key(b"k:1")
    source = KeyedSource(group, b"k:", 7, host.reconciler.migration_workers.feeds, lambda _: None)
    for node, value in ((2, b"old"), (3, b"new")):
        assert cluster.call(1, ("SET", "k:1", value), within_ms=2000) == OK
        source.on_page(node, DirtyKeysResponse(7, 1, [b"k:1"], more=False))
        assert source.next_batch(10) == []
        cluster.turn(1)
        cluster.run(20)
        assert source.next_batch(10) == [(b"k:1", [[b"SET", b"k:1", value]])]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["paxos", "quorum", "gossip"])
def test_leaderless_source_is_drained_only_once_it_has_returned_every_key(mode: str) -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", mode), within_ms=2000) == OK
    assert cluster.call(1, ("SET", "k:1", "v"), within_ms=2000) == OK
    host = cluster.hosts[1]
    group = host.router.tables[0].route_key(b"k:1")
    source = KeyedSource(group, b"k:", 7, host.reconciler.migration_workers.feeds, lambda _: None)
    for node in cluster.hosts:
        assert not source.is_drained, "a replica has not answered"
        source.on_page(node, DirtyKeysResponse(7, 1, [b"k:1"] if node == 3 else [], more=False))
    assert not source.is_drained, "the key is queued"
    assert source.next_batch(10) == []
    assert not source.is_drained, "the key is being read"
    cluster.turn(1)
    cluster.run(20)
    assert not source.is_drained, "its copy is ready"
    assert [key for key, _ in source.next_batch(10)] == [b"k:1"]
    assert source.is_drained
