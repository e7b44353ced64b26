"""A group that quiesces between faults stays safe, and wakes whenever it is needed."""

import pytest
from tests.support.protocols.cluster import MS, SECOND
from tests.support.protocols.raft_cluster import Cluster, sent

from comity.protocols.raft import RaftOptions, shared_reads
from comity.protocols.raft.messages import Heartbeat, HeartbeatReply, RequestVote
from comity.replica import SeededRng, TransferLeadership


class IdleGroup(Cluster):
    """A group that node 1 has led through one write and an idle second. It remembers all its packets."""

    def __init__(self, voters=3, seed=1, quiet_ns=100 * MS, **options):
        self.packets = []
        super().__init__(voters, options=RaftOptions(quiet_ns=quiet_ns, **options), seed=seed, silent=set())
        self.elect(1)
        self.propose(1)
        self.run(SECOND)

    def transmit(self, sender, peer, message):
        super().transmit(sender, peer, message)
        self.packets.append(self.network[-1])

    def is_silent(self):
        count = len(self.packets)
        self.run(SECOND)
        return len(self.packets) == count

    def stop_or_start(self, node):
        (self.crash if node in self.up() else self.restart)(node)
        self.watch(node)


@pytest.mark.parametrize("options", [{}, {"quiet_ns": 0}, {"pre_vote": False}, {"check_quorum": False}])
def test_group_quiesces_unless_an_option_rules_it_out(options):
    assert IdleGroup(**options).is_silent() == (not options)


@pytest.mark.parametrize(
    ("sender", "term", "commit"), [(1, 1, 1), (1, 1, 2), (1, 1, 3), (3, 2, 2), (3, 2, 3)]
)
def test_follower_agrees_to_quiesce_only_at_the_end_of_its_log(sender, term, commit):
    group = IdleGroup()
    group.receive(2, sender, Heartbeat(term, commit, 9, quiet=True))
    group.sync(2)
    assert [reply.quiet for reply in sent(group, HeartbeatReply)] == [commit == 2]


def test_quiesced_leader_wakes_to_a_reply_from_a_later_term():
    group = IdleGroup()
    group.receive(1, 2, HeartbeatReply(2, 1, 2, quiet=True))
    assert group.run_until_leader(3 * SECOND)
    assert group[group.leader()].term > 2


def test_refused_vote_request_does_not_wake_a_follower():
    group = IdleGroup()
    group.receive(2, 3, RequestVote(2, 2, 1))
    assert group.is_silent()


def test_shared_reads_under_a_lease_need_only_the_leader_and_keep_the_lease_alive():
    group = IdleGroup(5, lease_reads=True)
    nodes = shared_reads.choose_nodes(group[2], range(1, 6))
    assert nodes == {1, 2}
    assert shared_reads.answer(group[1], group.now_ns, 1, nodes) == shared_reads.REFUSED
    group.read(1)
    for _ in range(40):
        group.run(50 * MS)
        assert shared_reads.answer(group[1], group.now_ns, 1, nodes) == 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_group_converges_and_quiesces_after_restarts_transfers_and_late_packets(seed):
    rng = SeededRng(seed, "idle")
    group = IdleGroup(rng.pick([3, 5]), seed, lease_reads=rng.chance(0.5))
    for _ in range(40):
        node, leader, draw = rng.pick(list(group.nodes)), group.leader(), rng.below(6)
        if draw == 0 or node not in group.up():
            group.stop_or_start(node)
        elif draw == 1:
            group.read(node)
        elif draw == 2 and leader:
            group.propose(leader)
        elif draw == 3 and leader:
            group.administer(leader, TransferLeadership(node))
        else:
            group.network += [rng.pick(group.packets[-60:]) for _ in range(5)]
        group.network = [packet for packet in group.network if rng.chance(0.8)]
        group.run(rng.pick([0, 100, 400, 1500]) * MS)
    for node in sorted(group.silent):
        group.stop_or_start(node)
    group.run(10 * SECOND)
    leader = group.leader()
    assert leader
    assert {(group[node].leader, group[node].log.commit) for node in group.nodes} == {
        (leader, group[leader].log.last)
    }
    assert group.is_silent()
    group.check()


@pytest.mark.parametrize("voters", [3, 5])
@pytest.mark.parametrize("seed", range(3))
def test_loss_of_a_follower_neither_deposes_the_leader_nor_wakes_the_group(voters, seed):
    group = IdleGroup(voters, seed)
    group.stop_or_start(voters)
    is_silent = group.is_silent()
    assert (group.leader(), group[1].term, is_silent) == (1, 1, True)
