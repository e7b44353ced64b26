"""A forwarded batch that the log has skipped is sent again before its deadline."""

from tests.support.memory_cluster import Cluster

from comity.node.runtime.config import NodeLimits
from comity.node.runtime.messages.core import KIND_FORWARD
from comity.units import MILLISECOND_NS


class HoldingCluster(Cluster):
    forwards = ()

    def turned(self, node, turn):
        self.forwards += tuple(each for _, frame in turn.frames for each in frame if each[1] == KIND_FORWARD)


def test_batch_that_overtakes_another_is_executed_within_a_short_deadline():
    cluster = HoldingCluster(3, bounds=NodeLimits(request_deadline_ns=500 * MILLISECOND_NS, batch_commands=1))
    leader = cluster.elect()
    cluster.run(500)
    origin = leader % 3 + 1
    clients = [cluster.connect(origin) for _ in range(2)]
    cluster.cut, cluster.forwards = {(origin, leader)}, ()
    for client in clients:
        cluster.send(origin, client, ("INCR", "n"))
        cluster.run(10)
    first, second = cluster.forwards
    cluster.cut = set()
    cluster.deliver_frame(origin, leader, [second])
    cluster.deliver_frame(origin, leader, [first])
    cluster.run(1000)
    assert [cluster.received(origin, client) for client in clients] == [b":1\r\n", b":2\r\n"]
