"""Automatic rebalancing, shard splits and merges, and zone-local reads."""

import json
from collections import Counter
from typing import Any

import pytest
from tests.support.memory_cluster import Cluster

from comity.keyspaces.catalogue import Catalogue
from comity.node.control.rebalancer import COOLDOWN_NS
from comity.node.groups.proxy import GroupProxy
from comity.node.runtime.messages.core import KIND_RELAY
from comity.node.runtime.turn import Turn


def sharded(nodes: int, *args: str) -> Cluster:
    cluster = Cluster(nodes)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", *args), within_ms=5000) == b"+OK\r\n"
    cluster.run(1000)
    return cluster


def run_load(cluster: Cluster, slow: int, milliseconds: int) -> None:
    """Write to all shards while node `slow` reports 90 % CPU utilization and the others 10 %."""
    for node, host in cluster.hosts.items():
        share = 90 if node == slow else 10
        host.reconciler.load_meter.cpu_time_ns = lambda share=share: cluster.now_ns * share // 100  # type: ignore[misc]
    connection = cluster.connect(1)
    for number in range(milliseconds // 300):
        cluster.send(1, connection, *(("SET", f"k:{key}", number) for key in range(20) for _ in range(3)))
        cluster.run(300)
        cluster.received(1, connection)


def catalogue(cluster: Cluster) -> Catalogue:
    return cluster.hosts[1].metadata_group.catalogue


def replicas(cluster: Cluster) -> Counter[int]:
    return Counter(node for group in catalogue(cluster).keyspaces.values() for node in group.nodes)


def info(cluster: Cluster) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(cluster.call(1, ("KEYSPACE", "INFO", "k")).split(b"\r\n", 1)[1])
    return found


@pytest.mark.slow
def test_replicas_move_off_a_busy_node_and_the_reason_is_recorded() -> None:
    cluster = sharded(3, "SHARDS", "6", "REPLICAS", "1")
    held = sum(group.nodes == (2,) for group in catalogue(cluster).groups_of("k"))
    assert held
    run_load(cluster, slow=2, milliseconds=30_000)
    assert sum(group.nodes == (2,) for group in catalogue(cluster).groups_of("k")) < held
    decisions = info(cluster)["decisions"]
    assert decisions
    assert "moved a replica from node 2 to" in decisions[0]["reason"]
    assert decisions[0]["at_ms"] > 1_700_000_000_000


@pytest.mark.slow
def test_nothing_moves_when_balancing_is_disabled() -> None:
    cluster = sharded(3, "SHARDS", "6", "REPLICAS", "1")
    assert cluster.call(1, ("CONFIG", "SET", "comity-balance", "no"), within_ms=2000) == b"+OK\r\n"
    before = catalogue(cluster).keyspaces
    run_load(cluster, slow=2, milliseconds=30_000)
    assert catalogue(cluster).keyspaces == before
    assert info(cluster)["decisions"] == []


@pytest.mark.slow
def test_empty_nodes_get_their_share_of_replicas_without_data_loss() -> None:
    cluster = Cluster(5)
    cluster.elect()
    create = ("KEYSPACE", "CREATE", "o", "REPLICAS", "3", "SHARDS", "5", "NODES", "1,2,3")
    assert cluster.call(1, create, within_ms=3000) == b"+OK\r\n"
    for number in range(30):
        assert cluster.call(1, ("SET", f"o:{number}", number)) == b"+OK\r\n"
    assert replicas(cluster) == {1: 5, 2: 5, 3: 5}
    assert cluster.call(1, ("KEYSPACE", "ALTER", "o", "NODES", "any"), within_ms=3000) == b"+OK\r\n"
    cluster.run(60_000)
    assert max(replicas(cluster).values()) - min(replicas(cluster).values()) <= 1
    assert catalogue(cluster).decisions
    for number in range(30):
        assert cluster.call(1 + number % 5, ("GET", f"o:{number}")).endswith(b"%d\r\n" % number)


def test_cooldown_of_a_group_doubles_with_each_move() -> None:
    """A hot shard makes each node that receives it busy, so without backoff it would move forever."""
    cluster = Cluster(3)
    cluster.elect()
    balancing = cluster.hosts[1].reconciler.controller.rebalancer
    cooldowns = []
    for _ in range(4):
        balancing._start_cooldown("o:1")
        until_ns, lasts_ns = balancing._cooldowns["o:1"]
        cooldowns.append(lasts_ns // COOLDOWN_NS)
        cluster.hosts[1].context.now_ns = until_ns + 1
    assert cooldowns == [1, 2, 4, 8]
    cluster.hosts[1].context.now_ns = until_ns + lasts_ns + 1
    balancing._start_cooldown("o:2")
    assert list(balancing._cooldowns) == ["o:2"], "a cooldown is dropped after twice its length"


@pytest.mark.slow
def test_large_shard_is_split_and_merged_again_when_empty() -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "o", "PARTITION", "hash"), within_ms=3000) == b"+OK\r\n"
    assert cluster.call(1, ("CONFIG", "SET", "comity-shard-bytes", "90kb"), within_ms=500) == b"+OK\r\n"
    for number in range(100):
        assert cluster.call(1, ("SET", f"o:{number}", "x" * 1000)) == b"+OK\r\n"
    cluster.run(20_000)
    assert len(catalogue(cluster).shard_maps()["o"].groups) > 1
    assert cluster.call(2, ("GET", "o:7")).endswith(b"x" * 1000 + b"\r\n")
    for number in range(100):
        assert cluster.call(3, ("DEL", f"o:{number}")) == b":1\r\n"
    for _ in range(25):
        cluster.run(10_000)
        if len(catalogue(cluster).shard_maps()["o"].groups) == 1:
            return
    pytest.fail("the shards were not merged")


class ZonedCluster(Cluster):
    """A cluster in two zones that records which node proxies commands to which."""

    def __init__(self) -> None:
        self.proxied: list[tuple[int, int]] = []
        super().__init__(5, zones="aaabb")

    def turned(self, node: int, turn: Turn) -> None:
        self.proxied += [
            (node, peer)
            for peer, envelopes in turn.frames
            if any(kind == KIND_RELAY for _, kind, _ in envelopes)
        ]

    def ask(self, connection: int, node: int, *command: str) -> tuple[bytes, set[int]]:
        """Send a command, and return its reply and the nodes to which it was proxied."""
        self.proxied.clear()
        self.send(node, connection, command)
        self.run(5)
        return self.received(node, connection), {peer for sender, peer in self.proxied if sender == node}


@pytest.mark.slow
def test_session_reads_its_writes_from_a_replica_in_its_own_zone() -> None:
    cluster = ZonedCluster()
    cluster.elect()
    cluster.run(1000)
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICAS", "3"), within_ms=3000) == b"+OK\r\n"
    cluster.run(1000)
    remotes = {
        node: found
        for node, host in cluster.hosts.items()
        if isinstance(found := host.router.by_name[b"k"], GroupProxy)
    }
    assert {cluster.zones[replica - 1] for replica in next(iter(remotes.values())).replica_nodes} == {
        "a",
        "b",
    }
    leader = next(iter(remotes.values())).preferred_leader
    tried = 0
    for node, remote in remotes.items():
        near = {
            replica
            for replica in remote.replica_nodes
            if cluster.zones[replica - 1] == cluster.zones[node - 1]
        }
        for _ in range(4):
            connection = cluster.connect(node)
            cluster.ask(connection, node, "COMITY.CONSISTENCY", "session")
            assert cluster.ask(connection, node, "SET", "k:a", "old") == (b"+OK\r\n", {leader})
            reply, targets = cluster.ask(connection, node, "GET", "k:a")
            assert reply == b"$3\r\nold\r\n"
            assert targets <= near
            if leader in near:
                continue
            # The nearby replica misses the next write, so the read waits instead of returning the old value.
            cuts = {(leader, replica) for replica in near}
            cluster.cut |= cuts
            assert cluster.ask(connection, node, "SET", "k:a", "new") == (b"+OK\r\n", {leader})
            assert cluster.ask(connection, node, "GET", "k:a")[0] == b""
            cluster.cut -= cuts
            cluster.run(500)
            assert cluster.received(node, connection) == b"$3\r\nnew\r\n"
            tried += 1
    assert tried
