"""What holds once KEYSPACE CREATE or DROP has replied, even if a node stalls."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.units import MILLISECOND_NS

OK = b"+OK\r\n"
CREATE = ("KEYSPACE", "CREATE", "k", "REPLICATION", "gossip")
DROP = ("KEYSPACE", "DROP", "k", "DELETE")


class SlowCluster(Cluster):
    """A cluster in which migrations can be held up while every node keeps reporting."""

    def __init__(self) -> None:
        self.stalled_until_ns = 0
        super().__init__(3)
        self.leader = self.elect()
        coordinator = self.hosts[self.leader].reconciler.controller.migrations
        unconfirmed = coordinator.unconfirmed_nodes
        coordinator.unconfirmed_nodes = lambda version: [3] if self.is_stalled else unconfirmed(version)
        progress = coordinator._progress
        coordinator._progress = lambda migration: {} if self.is_stalled else progress(migration)

    @property
    def is_stalled(self) -> bool:
        return self.now_ns < self.stalled_until_ns

    def stall(self, milliseconds: int) -> None:
        self.stalled_until_ns = self.now_ns + milliseconds * MILLISECOND_NS

    def states(self) -> list[bytes]:
        """Return the state of `k` on each node that lists it."""
        rows = [row for node in self.hosts for row in self.call(node, ("KEYSPACE", "LIST")).split(b"*4")]
        return [row.split()[-1] for row in rows if b"k" in row.split()]


@pytest.mark.slow
@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("node", [1, 2])
def test_create_and_drop_outwait_a_short_stall(node: int) -> None:
    cluster = SlowCluster()
    cluster.stall(2000)
    assert cluster.call(node, CREATE, within_ms=3000) == OK
    assert cluster.states() == [b"active"] * 3
    cluster.run(500)
    cluster.stall(2000)
    assert cluster.call(node, DROP, within_ms=3000) == OK
    assert cluster.states() == []


def test_name_can_be_reused_right_after_a_drop() -> None:
    cluster = Cluster(1)
    cluster.elect()
    connection = cluster.connect(1)
    cluster.send(1, connection, CREATE, DROP, CREATE)
    cluster.run(1000)
    assert cluster.received(1, connection) == OK * 3


@pytest.mark.parametrize(("is_node_down", "within_ms"), [(False, 3400), (True, 1000)])
def test_long_creation_continues_in_the_background(is_node_down: bool, within_ms: int) -> None:
    cluster = SlowCluster()
    if is_node_down:
        cluster.kill(cluster.leader % 3 + 1)
    cluster.stall(10_000)
    assert cluster.call(cluster.leader, CREATE, within_ms=within_ms) == OK
    assert set(cluster.states()) == {b"creating"}


@pytest.mark.slow
def test_keyspace_is_not_reopened_after_its_drop_is_acknowledged() -> None:
    cluster = SlowCluster()
    assert cluster.call(1, CREATE, within_ms=1000) == cluster.call(1, ("SET", "k:a", "old")) == OK
    cluster.run(500)
    cluster.stall(6000)
    assert cluster.call(1, DROP, within_ms=5000) == OK
    connection = cluster.connect(1)
    cluster.send(1, connection, ("SET", "k:a", "new", "GET"))
    cluster.run(12_000)
    assert cluster.received(1, connection) == b"$-1\r\n"
    assert cluster.call(1, ("GET", "k:a")) == b"$3\r\nnew\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["raft", "gossip"])
def test_frozen_drop_stays_frozen_when_its_worker_dies(mode: str) -> None:
    cluster = SlowCluster()
    leader, replica = cluster.leader, cluster.leader % 3 + 1
    metadata = cluster.hosts[leader].metadata_group
    assert cluster.call(leader, (*CREATE[:-1], mode, "NODES", replica), within_ms=1000) == OK
    cluster.run(500)
    cluster.stall(5000)
    assert cluster.call(leader, DROP, within_ms=4000) == OK
    frozen = metadata.catalogue.migrations["k"]
    assert [node for node, _ in frozen.workers.values()] == [replica]
    cluster.kill(replica)
    cluster.run(1000)
    assert metadata.catalogue.migrations["k"].since == frozen.since
    cluster.run(4000)
    assert cluster.states() == []
