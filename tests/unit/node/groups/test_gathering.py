"""A leader puts the batches of busy nodes into one entry, and waits for them only while that pays."""

import pytest
from tests.support.memory_cluster import Cluster, encode

from comity.node.groups.log.gathering import BUSY_NS, MAX_GATHERED_BYTES, MIN_BUSY_COMMANDS
from comity.node.groups.log.linger import MAX_LINGER_NS
from comity.replica import TransferLeadership
from comity.units import MILLISECOND_NS

OK = b"+OK\r\n"
LINGER_MS = MAX_LINGER_NS // MILLISECOND_NS


class Load:
    """A cluster in which each node has just sent one batch of `commands` commands."""

    def __init__(self, commands: int = MIN_BUSY_COMMANDS) -> None:
        self.cluster, self.commands = Cluster(3), commands
        self.leader = self.cluster.elect()
        self.cluster.run(500)
        self.first, self.second = (node for node in (1, 2, 3) if node != self.leader)
        self.clients = {node: self.cluster.connect(node) for node in (1, 2, 3)}
        for node in (self.first, self.second, self.leader):
            self.send(node)
            self.cluster.run(LINGER_MS)
            assert self.is_answered(node)

    def send(self, node: int, value: bytes = b"v") -> None:
        host = self.cluster.hosts[node]
        host.set_time(self.cluster.now_ns, self.cluster.wall_ms)
        host.client_input.on_data(self.clients[node], encode(("SET", node, value)) * self.commands)
        self.cluster.turn(node)

    def is_answered(self, node: int) -> bool:
        return self.cluster.received(node, self.clients[node]) == OK * self.commands

    def applied(self) -> int:
        return self.cluster.hosts[self.leader].default.machine.applied


def test_batches_of_three_busy_nodes_share_an_entry() -> None:
    load = Load()
    before = load.applied()
    for node in (load.first, load.leader, load.second):
        load.send(node)
    assert all(map(load.is_answered, (1, 2, 3)))
    assert load.applied() == before + 1


def test_batch_waits_only_briefly_for_a_node_that_has_stopped() -> None:
    load = Load()
    load.send(load.first)
    assert not load.is_answered(load.first)
    load.cluster.run(LINGER_MS)
    assert load.is_answered(load.first)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("reason", ["few commands", "large batch", "others idle"])
def test_batch_does_not_wait(reason: str) -> None:
    load = Load(MIN_BUSY_COMMANDS - (reason == "few commands"))
    if reason == "others idle":
        load.cluster.run(BUSY_NS // MILLISECOND_NS)
    load.send(load.first, b"v" * MAX_GATHERED_BYTES if reason == "large batch" else b"v")
    assert load.is_answered(load.first)


def test_waiting_batches_reach_the_next_leader() -> None:
    load = Load()
    load.send(load.first)
    load.send(load.leader)
    load.cluster.hosts[load.leader].administer("default", TransferLeadership(load.second), lambda _: None)
    load.cluster.turn(load.leader)
    load.cluster.run(2 * LINGER_MS)
    assert load.cluster.hosts[load.first].default.leader == load.second
    assert load.is_answered(load.first)
    assert load.is_answered(load.leader)
