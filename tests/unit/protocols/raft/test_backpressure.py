"""A follower that is behind slows its leader down, and replication continues afterwards."""

from tests.support.protocols.cluster import SECOND
from tests.support.protocols.raft_cluster import Cluster

from comity.protocols.raft import RaftOptions
from comity.protocols.raft.fast_path import StableLeader
from comity.protocols.raft.messages import Append


class CountingCluster(Cluster):
    appends = 0

    def transmit(self, sender, peer, message):
        super().transmit(sender, peer, message)
        self.appends += isinstance(message, Append)


def test_held_acknowledgement_of_a_large_entry_causes_no_resend_and_commits_it_on_release():
    cluster = CountingCluster(2)
    leader = cluster.elect(1)
    cluster[2].disk.delays_acks, cluster.appends = True, 0
    cluster.propose(1, bytes(1 << 20))
    cluster.run(SECOND // 2)
    assert (leader.log.commit, cluster.appends) == (1, 1)
    cluster[2].disk.release_ack()
    cluster.turn(2)
    cluster.settle()
    assert leader.log.commit == 2


def test_acknowledgement_that_frees_a_full_window_needs_a_turn():
    cluster = Cluster(3, options=RaftOptions(max_inflight_messages=1))
    rules = StableLeader(cluster.elect(1))
    cluster.propose(1)
    assert rules.only_awaits_ack(2)
    cluster.propose(1)
    assert not rules.only_awaits_ack(2)
