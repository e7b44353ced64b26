"""Creating, moving and dropping keyspaces during crashes and partitions leaves no stale state."""

import json
from typing import Any

import pytest
from tests.support.memory_client import started
from tests.support.memory_cluster import Cluster
from tests.support.settling import run_until_settled

from comity.keyspaces.catalogue import FIRST_GROUP_ID
from comity.node.dispatch.catalogue_lease import PATIENCE_NS
from comity.node.groups.log.replica import LogReplica
from comity.node.groups.proxy import GroupProxy
from comity.node.runtime.config import NodeLimits
from comity.replica import Record
from comity.store.engines import layout

OK = b"+OK\r\n"
SMALL = NodeLimits(segment_bytes=4 << 10, log_bytes=16 << 10, flush_interval_ns=50_000_000)
MODES = ["raft", "paxos", "quorum", "gossip", "chain", "primary-backup"]


def keyspace_command(cluster: Cluster, *args: str | int, node: int = 1) -> bytes:
    return cluster.call(node, ("KEYSPACE", *args), within_ms=4000)


def info(cluster: Cluster, name: str, node: int = 1) -> dict[str, Any]:
    reply = cluster.call(node, ("KEYSPACE", "INFO", name))
    found: dict[str, Any] = json.loads(reply.split(b"\r\n", 1)[1])
    return found


def fill_wal(cluster: Cluster, prefix: str = "") -> None:
    for number in range(60):
        assert cluster.call(1, ("SET", f"{prefix}{number}", "x" * 1000), within_ms=500) == OK
        cluster.run(10)
    cluster.run(400)


@pytest.mark.slow
@pytest.mark.parametrize("kind", MODES)
def test_dropped_keyspace_pins_no_wal_segment(kind: str) -> None:
    cluster = Cluster(1, bounds=SMALL)
    cluster.elect()
    assert keyspace_command(cluster, "CREATE", "k", "REPLICATION", kind) == OK
    for number in range(20):
        assert cluster.call(1, ("SET", f"k:{number}", "x" * 500), within_ms=500) == OK
    assert keyspace_command(cluster, "DROP", "k", "DELETE") == OK
    cluster.run(200)
    fill_wal(cluster)
    fill_wal(cluster)
    segments = cluster.hosts[1].wal._segments
    assert all(FIRST_GROUP_ID not in segment.highest_index_by_group for segment in segments)


def test_unwritten_records_of_a_dropped_keyspace_pin_no_wal_segment() -> None:
    cluster = Cluster(1)
    cluster.elect()
    journal = cluster.hosts[1].wal
    journal.add(FIRST_GROUP_ID, [Record(7, b"late")])
    journal.forget(FIRST_GROUP_ID)
    cluster.turn(1)
    assert all(FIRST_GROUP_ID not in segment.highest_index_by_group for segment in journal._segments)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["raft", "gossip"])
def test_a_crash_right_after_a_drop_leaves_nothing_behind(kind: str) -> None:
    cluster = Cluster(1, bounds=SMALL)
    cluster.elect()
    assert keyspace_command(cluster, "CREATE", "k", "REPLICATION", kind) == OK
    fill_wal(cluster, "k:")
    engine = cluster.engines[1]
    assert engine.get(layout.meta_key(FIRST_GROUP_ID)) is not None
    engine.sync()
    assert keyspace_command(cluster, "DROP", "k", "DELETE") == OK
    cluster.kill(1)  # The deletion was not synced, so the data reappears.
    cluster.start(1)
    cluster.elect()
    cluster.run(500)
    engine = cluster.engines[1]
    first = layout.group_start(FIRST_GROUP_ID)
    assert next(iter(engine.scan(first, layout.group_start(FIRST_GROUP_ID + 5))), None) is None
    fill_wal(cluster)
    fill_wal(cluster)
    journal = cluster.hosts[1].wal
    assert all(FIRST_GROUP_ID not in segment.highest_index_by_group for segment in journal._segments)


def test_keyspace_change_without_a_quorum_times_out_and_does_not_busy_loop() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    for node in cluster.hosts.copy():
        if node != leader:
            cluster.kill(node)
    connection = cluster.connect(leader)
    cluster.send(leader, connection, ("KEYSPACE", "CREATE", "k"))
    cluster.run(cluster.bounds.request_deadline_ns // 1_000_000 + 100)
    assert cluster.received(leader, connection).startswith(b"-INDETERMINATE")
    cluster.run(PATIENCE_NS // 1_000_000)  # The write was proposed only after the wait for the lease.
    host = cluster.hosts[leader]
    assert host.default.oldest_ns() > cluster.now_ns
    assert not host.default.writes.inflight_batches
    turns = 0
    for _ in range(1000):
        cluster.run(1)
        turns += host.deadline_ns <= cluster.now_ns
    assert turns < 100


@pytest.mark.slow
@pytest.mark.ci_cases("paxos", "chain")
@pytest.mark.parametrize("kind", MODES[1:])
def test_every_node_serves_after_each_change_of_the_replica_count(kind: str) -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert keyspace_command(cluster, "CREATE", "k", "REPLICATION", kind) == OK
    cluster.run(500)
    assert cluster.call(3, ("SET", "k:a", 1), within_ms=500) == OK
    for replicas in (2, 1, 2, 3):
        assert keyspace_command(cluster, "ALTER", "k", "REPLICAS", replicas) == OK
        cluster.run(6000)
        view = info(cluster, "k")["view"]
        assert len(view["nodes"]) == replicas, view
        assert not view["joining"]
        assert not view["outgoing"]
        for node, host in cluster.hosts.items():
            assert isinstance(host.router.by_name[b"k"], GroupProxy) == (node not in view["nodes"])
            assert cluster.call(node, ("GET", "k:a"), within_ms=500) == b"$1\r\n%d\r\n" % 1, node
            assert cluster.call(node, ("SET", f"k:{replicas}{node}", 1), within_ms=500) == OK
            assert host.health()[0]
            host.check()


@pytest.mark.slow
@pytest.mark.ci_cases("quorum", "primary-backup")
@pytest.mark.parametrize("kind", MODES[1:])
def test_former_replica_restarts_as_a_proxy_and_can_rejoin(kind: str) -> None:
    cluster = Cluster(3, bounds=SMALL)
    cluster.elect()
    assert keyspace_command(cluster, "CREATE", "k", "REPLICATION", kind) == OK
    fill_wal(cluster, "k:")
    assert keyspace_command(cluster, "ALTER", "k", "REPLICAS", 2) == OK
    cluster.run(3000)
    left = next(node for node in cluster.hosts if node not in info(cluster, "k")["view"]["nodes"])
    cluster.kill(left)
    cluster.start(left)
    cluster.run(1500)
    host = cluster.hosts[left]
    assert isinstance(host.router.by_name[b"k"], GroupProxy)
    fill_wal(cluster)
    fill_wal(cluster)
    # The former replica's old records do not pin the WAL.
    compacted = host.router.replicas[FIRST_GROUP_ID].compaction_index()
    pins = [s for s in host.wal._segments if s.highest_index_by_group.get(FIRST_GROUP_ID, 0) > compacted]
    assert not pins or not host.router.replicas[FIRST_GROUP_ID].keyed
    assert keyspace_command(cluster, "ALTER", "k", "REPLICAS", 3) == OK
    cluster.run(6000)
    assert left in info(cluster, "k")["view"]["nodes"]
    assert cluster.call(left, ("GET", "k:59"), within_ms=500) == b"$1000\r\n" + b"x" * 1000 + b"\r\n"
    cluster.kill(left)
    cluster.start(left)
    cluster.run(1500)
    assert cluster.call(left, ("GET", "k:59"), within_ms=500) == b"$1000\r\n" + b"x" * 1000 + b"\r\n"


def test_session_token_survives_the_removal_of_the_local_replica() -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert keyspace_command(cluster, "CREATE", "k", "REPLICATION", "chain", "REPLICAS", 3) == OK
    cluster.run(500)
    nodes = info(cluster, "k")["view"]["nodes"]
    connection = cluster.connect(nodes[-1])
    cluster.send(nodes[-1], connection, ("SET", "k:a", 1))
    cluster.run(50)
    assert cluster.received(nodes[-1], connection) == OK
    group = cluster.hosts[nodes[-1]].router.by_name[b"k"]
    assert isinstance(group, LogReplica)
    assert keyspace_command(cluster, "ALTER", "k", "REPLICAS", 2) == OK
    cluster.run(3000)
    tokens = cluster.hosts[nodes[-1]].clients.connections[connection].session.tokens
    assert int.from_bytes(tokens[group.number], "big") > 0


@pytest.mark.slow
@pytest.mark.ci_cases("raft", "gossip")
@pytest.mark.parametrize("first", MODES)
def test_node_that_missed_a_drop_and_recreate_serves_the_new_keyspace(
    first: str,
) -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert keyspace_command(cluster, "CREATE", "k", "REPLICATION", first) == OK
    cluster.run(300)
    assert cluster.call(3, ("SET", "k:a", "old"), within_ms=500) == OK
    cluster.cut = {(3, 1), (3, 2), (1, 3), (2, 3)}
    connection = cluster.connect(1)
    cluster.send(1, connection, ("KEYSPACE", "DROP", "k", "DELETE"))
    cluster.run(3000)
    # The drop does not wait for the partitioned node.
    assert cluster.received(1, connection) == OK
    assert b"k" not in cluster.hosts[1].router.tables[0].owners
    cluster.cut.clear()
    cluster.run(7000)
    assert b"k" not in cluster.hosts[1].router.by_name
    cluster.kill(3)
    cluster.run(100)
    cluster.send(1, connection, ("KEYSPACE", "CREATE", "k", "REPLICATION", "gossip"))
    cluster.run(500)
    cluster.start(3)
    cluster.run(4000)
    for node in cluster.hosts:
        assert cluster.hosts[node].router.by_name[b"k"].protocol.name == "gossip"
        assert cluster.call(node, ("GET", "k:a"), within_ms=500) == b"$-1\r\n"


def test_stopping_chain_head_rejects_new_writes() -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert keyspace_command(cluster, "CREATE", "k", "REPLICATION", "chain") == OK
    cluster.run(500)
    head = info(cluster, "k")["view"]["nodes"][0]
    host = cluster.hosts[head]
    connection = cluster.connect(head)
    cluster.send(head, connection, ("SET", "k:a", 1))
    cluster.run(50)
    assert cluster.received(head, connection) == OK
    # Mark the connection as in-process, because draining closes all others.
    host.clients.connections[connection].address = ""
    host.clients.connections[connection].ask_for_errors()
    host.stop(worker_grace_ns=0)
    cluster.send(head, connection, ("SET", "k:a", 2))
    cluster.run(50)
    assert cluster.received(head, connection).startswith(b"-TRYAGAIN this node is stopping")


@pytest.mark.slow
def test_consistency_change_is_acknowledged_once_every_node_uses_it() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    assert keyspace_command(cluster, "CREATE", "k", "REPLICATION", "chain", "CONSISTENCY", "eventual") == OK
    cluster.run(500)
    away = next(node for node in cluster.hosts if node != leader)
    cut = {(away, other) for other in cluster.hosts if other != away}
    cluster.cut = cut | {(second, first) for first, second in cut}
    connection = cluster.connect(leader)
    cluster.send(leader, connection, ("KEYSPACE", "ALTER", "k", "CONSISTENCY", "linearizable"))
    cluster.run(2000)
    assert cluster.hosts[away].router.by_name[b"k"].level == "eventual"
    assert cluster.received(leader, connection) == b""
    cluster.cut.clear()
    cluster.run(2500)
    assert cluster.received(leader, connection) == OK
    assert all(host.router.by_name[b"k"].level == "linearizable" for host in cluster.hosts.values())


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", ["paxos", "quorum", "gossip"])
def test_reducing_replicas_removes_dead_nodes_first(kind: str) -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert keyspace_command(cluster, "CREATE", "k", "REPLICATION", kind) == OK
    cluster.run(500)
    first = info(cluster, "k")["nodes"][0]
    others = [node for node in cluster.hosts if node != first]
    cluster.kill(first)
    cluster.run(4000)
    assert keyspace_command(cluster, "ALTER", "k", "REPLICAS", 2, node=others[0]) == OK
    assert sorted(info(cluster, "k", others[0])["nodes"]) == others


@pytest.mark.slow
@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("shards", [1, 2])
def test_default_keyspace_takes_raft_options_but_no_other_mode(shards: int) -> None:
    cluster = started()

    def change(words: str) -> set[bool]:
        """Return the `lease_reads` of the replicas that store the keys afterwards."""
        assert keyspace_command(cluster, "ALTER", "default", *words.split()) == OK
        run_until_settled(cluster)
        assert cluster.call(2, ("GET", "k")) == b"$1\r\nv\r\n"
        return {
            host.router.by_name[name.encode()].core.options.lease_reads
            for host in cluster.hosts.values()
            for name, group in host.metadata_group.catalogue.keyspaces.items()
            if group.keyspace == "default"
        }

    cluster.call(1, ("SET", "k", "v"))
    if shards > 1:
        assert change(f"SHARDS {shards}") == {False}
    assert change("OPTION lease_reads true") == {True}
    assert change("SHARDS 3") == {True}
    assert change("OPTION lease_reads false") == {False}
    assert b"always replicated by raft" in keyspace_command(
        cluster, "ALTER", "default", "REPLICATION", "chain"
    )
