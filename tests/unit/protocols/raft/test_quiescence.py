"""A Raft leader quiesces only while the group is idle."""

from tests.support.protocols.cluster import MS
from tests.support.protocols.raft_cluster import Cluster

from comity.protocols.raft import RaftOptions
from comity.protocols.raft.messages import Append


def test_proposal_during_quiescence_handshake_keeps_leader_active() -> None:
    cluster = Cluster(3, options=RaftOptions(quiet_ns=100 * MS), silent=set())
    leader = cluster.elect(1)
    for _ in range(2):
        cluster.settle()
        cluster.now_ns = leader.deadline_ns
        cluster.wake(1)
    cluster.propose(1)
    cluster.network = [packet for packet in cluster.network if not isinstance(packet.message, Append)]
    cluster.settle()
    assert not leader.quiescence.quiesced
    cluster.run(2000 * MS)
    assert all(cluster[node].quiescence.quiesced and cluster[node].log.commit == 2 for node in (1, 2, 3))
