"""A leader that is deposed lets go of the batches that it has not proposed."""

from tests.support.memory_cluster import Cluster

from comity.node.runtime.messages.core import KIND_CORE, KIND_FORWARD
from comity.protocols.raft.messages import CODEC, VoteReply


class HoldingCluster(Cluster):
    forwards = ()

    def turned(self, node, turn):
        self.forwards += tuple(each for _, frame in turn.frames for each in frame if each[1] == KIND_FORWARD)


def test_batch_that_arrives_with_a_higher_term_is_not_kept_for_a_later_reign():
    cluster = HoldingCluster(3, fast_path=False)
    leader = cluster.elect()
    cluster.run(500)
    origin, replica = leader % 3 + 1, cluster.hosts[leader].default
    cluster.cut, cluster.forwards = {(origin, leader)}, ()
    client = cluster.connect(origin)
    cluster.send(origin, client, ("INCR", "n"))
    cluster.run(5)
    assert cluster.forwards
    cluster.cut = {(leader, other) for other in cluster.hosts}
    deposal = (0, KIND_CORE, CODEC.encode(VoteReply(term=replica.core.term + 1, granted=False)))
    cluster.deliver_frame(origin, leader, [cluster.forwards[0], deposal])
    assert replica.core.leader != leader
    assert (replica.writes.proposer.forwarded, replica.writes.proposer.forwarded_size) == ([], 0)
    cluster.cut = set()
    cluster.run(2000)
    assert cluster.received(origin, client) == b":1\r\n"
