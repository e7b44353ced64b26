"""Migration sources track whether they are frozen, and which keys were written since they were copied."""

from __future__ import annotations

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.control.migration.keyed_source import RegisterSource
from comity.node.control.migration.log_source import LogSource
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.runtime.messages import DirtyKeysRequest, DirtyKeysResponse
from comity.store import migration_cursor

OK = b"+OK\r\n"


def test_cancelled_freeze_does_not_complete_the_next_freeze() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    source = LogSource(cluster.hosts[leader].default, b"k:", lambda _: None)
    source.seal(1, ())
    source.open()
    cluster.run(100)
    assert not source.sealed
    source.seal(2, ())
    cluster.run(100)
    assert source.sealed


def test_leaderless_source_polls_its_replicas_again_after_a_cancelled_freeze() -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", "paxos"), within_ms=2000) == OK
    cluster.run(500)
    host = cluster.hosts[1]
    served = host.directory.route_key(b"k:1")
    assert isinstance(served, KeyedReplica)
    source = RegisterSource(served, b"k:", 7, host.keyspaces.drivers.givers, lambda _: None)
    source.seal(5, ())
    for _ in range(2):
        for node, holder in source.holders.items():
            source.told(node, DirtyKeysResponse(7, holder.number, [], more=False, over=True))
        source.look()
    assert source.sealed
    source.open()
    source.seal(9, ())
    assert not source.sealed


def test_stalled_migration_buffers_only_the_names_of_written_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster(1)
    cluster.elect()
    machine = cluster.hosts[1].default.machine
    departure = migration_cursor.MigrationCursor(machine.context, b"k:")
    assert departure.next(512) == []
    machine.migration_cursors.append(departure)
    for number in range(20):
        assert cluster.call(1, ("SET", f"k:{number}", "x"), within_ms=500) == OK
        departure.on_flush()
        assert len(departure._flushed) <= migration_cursor.MAX_QUEUED_FLUSHES
    found = {key for key, _ in departure.next(512)} | {key for key, _ in departure.next(512)}
    assert found == {b"k:%d" % number for number in range(20)}
    monkeypatch.setattr(migration_cursor, "MAX_BACKLOG", -100)
    for _ in range(4):
        departure.on_flush()
    assert departure.emptied


def test_dirty_keys_response_of_a_gossip_replica_carries_a_session_token() -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", "gossip"), within_ms=2000) == OK
    cluster.run(1000)
    host = cluster.hosts[3]
    number = host.directory.route_key(b"k:1").number
    givers, told = host.keyspaces.drivers.givers, list[DirtyKeysResponse]()
    givers._leaving.add(number)
    givers.ask(number, DirtyKeysRequest(7, 1, 1 << 40), told.append)
    assert cluster.call(3, ("INCR", "k:1")) == b":1\r\n"
    givers.ask(number, DirtyKeysRequest(7, 2, 1 << 40), told.append)
    cluster.turn(3)
    assert [(each.keys, each.over) for each in told] == [([], False), ([b"k:1"], False)]
    assert told[1].token
