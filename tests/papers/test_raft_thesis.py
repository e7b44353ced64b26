"""One test per claim of "Consensus: Bridging Theory and Practice", Diego Ongaro, 2014, beyond the paper:
membership (4), log compaction (5), clients (6), leadership transfer (3.10), pre-vote (9.6), parallel disk
writes and pipelining (10.2.1)."""

import pytest
from tests.support.protocols.cluster import MS
from tests.support.protocols.raft_cluster import Cluster, members_of, sent, with_logs

from comity.protocols.raft import RaftOptions
from comity.protocols.raft.configurations import apply_change, enter_joint, leave_joint
from comity.protocols.raft.elections import CANDIDATE, FOLLOWER, LEADER, PRE_CANDIDATE
from comity.protocols.raft.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    PreVoteReply,
    ReadIndex,
    ReadIndexReply,
    RequestPreVote,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from comity.replica import (
    REASON_BUSY,
    REASON_INVALID,
    REASON_NO_LEADER,
    REASON_NOT_LEADER,
    AddMember,
    Done,
    Member,
    Members,
    PromoteMember,
    ReadAt,
    Refused,
    RemoveMember,
    ReplaceMembers,
    TransferLeadership,
    Unknown,
)
from comity.replica.logged import REPLICATE

LEASED = RaftOptions(lease_reads=True, clock_drift=0.05)


def cluster_with_leader(voters: int = 3, options: RaftOptions | None = None) -> Cluster:
    cluster = Cluster(voters, options=options)
    cluster.elect(1)
    return cluster


def rejection_reason(cluster: Cluster, number: int, request: int) -> str:
    outcome = cluster.outcome(number, request)
    assert isinstance(outcome, Refused), outcome
    return outcome.reason


def fourth() -> Member:
    return Member(4, "host4:7101", "host4:7001")


def with_learner() -> Cluster:
    """Return a three-node cluster with leader 1 and node 4 as a caught-up learner."""
    cluster = cluster_with_leader()
    cluster.add(4, members=Members(voters=()))
    request = cluster.administer(1, AddMember(fourth()))
    cluster.settle()
    assert isinstance(cluster.outcome(1, request), Done)
    cluster.run(200 * MS)
    return cluster


# -- 3.10: leadership transfer


def test_3_10_leadership_goes_to_the_named_voter_without_a_timeout() -> None:
    cluster = cluster_with_leader()
    before_ns = cluster.now_ns
    request = cluster.administer(1, TransferLeadership(3))
    cluster.settle()
    assert cluster.leader() == 3
    assert cluster.now_ns == before_ns
    assert cluster.outcome(1, request) == Done(3)
    cluster.check()


def test_3_10_leader_rejects_proposals_during_transfer() -> None:
    cluster = cluster_with_leader()
    cluster.cut = {(1, 3)}
    cluster.administer(1, TransferLeadership(3))
    assert rejection_reason(cluster, 1, cluster.propose(1)) == REASON_BUSY
    cluster.check()


def test_3_10_transfer_target_catches_up_before_timeout_now() -> None:
    cluster = cluster_with_leader()
    cluster.propose(1, b"a")
    cluster.network.clear()
    cluster.administer(1, TransferLeadership(3))
    assert not sent(cluster, TimeoutNow)
    cluster.receive(1, 3, AppendReply(1, 2))
    assert sent(cluster, TimeoutNow, 1, 3) == [TimeoutNow(1)]
    cluster.check()


def test_3_10_transfer_is_aborted_after_election_timeout() -> None:
    cluster = cluster_with_leader()
    cluster.cut = {(1, 3)}
    cluster.propose(1, b"a")
    request = cluster.administer(1, TransferLeadership(3))
    cluster.run(600 * MS)
    assert rejection_reason(cluster, 1, request) == REASON_BUSY
    cluster.heal()
    assert cluster.leader() == 1
    request = cluster.propose(1, b"b")
    cluster.run(500 * MS)
    assert cluster.nodes[3].disk.state.commands == [b"a", b"b"]
    cluster.check()


def test_3_10_transfer_with_unconfirmed_result_reports_unknown() -> None:
    cluster = cluster_with_leader()
    request = cluster.administer(1, TransferLeadership(3))
    assert sent(cluster, TimeoutNow)
    cluster.cut = {(1, 3), (3, 1)}
    cluster.run(600 * MS)
    assert isinstance(cluster.outcome(1, request), Unknown)
    cluster.check()


def test_3_10_transfer_without_target_picks_most_caught_up_voter() -> None:
    cluster = cluster_with_leader()
    cluster.cut = {(1, 2)}
    cluster.propose(1, b"a")
    cluster.settle()
    cluster.administer(1, TransferLeadership(0))
    cluster.settle()
    assert cluster.leader() == 3
    cluster.check()


@pytest.mark.parametrize("node", [4, 9])
def test_3_10_transfer_to_non_voter_is_rejected(node: int) -> None:
    cluster = with_learner()
    assert rejection_reason(cluster, 1, cluster.administer(1, TransferLeadership(node))) == REASON_INVALID
    cluster.check()


def test_3_10_timeout_now_is_accepted_only_from_current_leader() -> None:
    cluster = cluster_with_leader()
    cluster.receive(2, 3, TimeoutNow(1))
    cluster.receive(2, 1, TimeoutNow(0))
    assert cluster[2].elections.role is FOLLOWER
    cluster.check()


def test_3_10_target_that_catches_up_at_the_last_moment_has_time_to_win() -> None:
    cluster = cluster_with_leader()
    cluster.cut = {(3, 1)}
    cluster.propose(1, b"a")
    cluster.administer(1, TransferLeadership(3))
    cluster.run(475 * MS)
    cluster.cut = {(1, 3)}
    cluster.receive(1, 3, AppendReply(1, 2))
    cluster.run(300 * MS)
    assert rejection_reason(cluster, 1, cluster.propose(1, b"b")) == REASON_BUSY
    cluster.heal()
    cluster.receive(3, 1, TimeoutNow(1))
    cluster.settle()
    assert (cluster.leader(), cluster[3].term) == (3, 2)
    cluster.check()


def test_3_10_leader_deposed_by_an_aborted_transfer_is_reelected_at_once() -> None:
    cluster = cluster_with_leader()
    cluster.administer(1, TransferLeadership(3))
    cluster.network.clear()
    cluster.cut = {(1, 3)}
    cluster[1].peer_lost(cluster.now_ns, 3)
    cluster.run(10 * MS)
    cluster.propose(1, b"a")
    cluster.settle()
    cluster.heal()
    cluster.receive(3, 1, TimeoutNow(1))
    cluster.run(50 * MS)
    assert (cluster[1].leader, cluster[1].term) == (1, 3)
    cluster.check()


def test_3_10_busy_candidate_reads_its_votes_before_it_campaigns_again() -> None:
    cluster = cluster_with_leader()
    cluster.receive(3, 1, TimeoutNow(1))
    cluster.now_ns = cluster[3].deadline_ns + 200 * MS
    cluster[3].wake(cluster.now_ns)
    assert cluster[3].elections.role is CANDIDATE
    cluster.settle()
    assert (cluster.leader(), cluster[3].term) == (3, 2)
    cluster.check()


# -- 4.1, 4.3: membership changes


def test_4_1_leader_outside_the_configuration_is_followed() -> None:
    cluster = cluster_with_leader()
    cluster.receive(2, 9, Heartbeat(7, 0, 1))
    assert cluster[2].leader == 9
    cluster.check()


def test_4_1_vote_is_given_to_a_candidate_outside_the_configuration() -> None:
    cluster = Cluster(3)
    cluster.receive(2, 9, RequestVote(1, 0, 0))
    cluster.sync(2)
    assert sent(cluster, VoteReply, 2, 9) == [VoteReply(1, True)]
    cluster.check()


def test_4_1_concurrent_membership_change_is_rejected() -> None:
    cluster = cluster_with_leader()
    cluster.administer(1, RemoveMember(3))
    assert rejection_reason(cluster, 1, cluster.administer(1, RemoveMember(2))) == REASON_BUSY
    cluster.settle()
    assert cluster[1].members.voters == (1, 2)
    cluster.check()


def test_4_1_no_change_before_an_entry_of_the_term_is_committed() -> None:
    cluster = with_logs({1: [1], 2: [1], 3: [1]}, 1)
    cluster.campaign(1)
    for node in (2, 3):
        cluster.receive(1, node, PreVoteReply(1, 2, True))
    cluster.sync(1)
    cluster.receive(1, 2, VoteReply(2, True))
    assert cluster[1].elections.role is LEADER
    assert rejection_reason(cluster, 1, cluster.administer(1, RemoveMember(3))) == REASON_BUSY
    cluster.settle()
    cluster.administer(1, RemoveMember(3))
    cluster.settle()
    assert cluster[1].members.voters == (1, 2)
    cluster.check()


def test_4_1_truncating_configuration_entry_reverts_membership() -> None:
    cluster = cluster_with_leader()
    cluster.partition([1], [2, 3])
    cluster.administer(1, RemoveMember(3))
    cluster.settle()
    assert cluster[1].members.joint
    cluster.elect(2)
    cluster.heal()
    cluster.run(1_000 * MS)
    assert cluster[1].members == cluster.members
    assert cluster[1].leader == 2
    cluster.check()


def test_4_1_configuration_is_recovered_from_log_and_state() -> None:
    for flushed in (False, True):
        cluster = with_learner()
        if flushed:
            cluster.flush(2)
        cluster.sync(2)
        cluster.crash(2)
        cluster.restart(2)
        assert cluster[2].members.learners == (4,)
        known = cluster[2].members.member(4)
        assert known == fourth()
        cluster.check()


def test_4_2_1_new_server_is_a_learner_until_it_has_caught_up() -> None:
    cluster = cluster_with_leader(3, RaftOptions(promote_lag=0))
    cluster.administer(1, AddMember(fourth()))
    cluster.settle()
    assert cluster[1].members.learners == (4,)
    assert rejection_reason(cluster, 1, cluster.administer(1, PromoteMember(4))) == REASON_BUSY
    cluster.add(4, members=Members(voters=()))
    cluster.run(1_000 * MS)
    request = cluster.administer(1, PromoteMember(4))
    cluster.settle()
    assert isinstance(cluster.outcome(1, request), Done)
    assert cluster[4].members.voters == (1, 2, 3, 4)
    cluster.check()


def test_4_2_1_learner_neither_votes_nor_counts_nor_campaigns() -> None:
    cluster = with_learner()
    cluster.partition([1, 4], [2, 3])
    commit = cluster[1].log.commit
    cluster.propose(1, b"a")
    cluster.settle()
    assert cluster[4].log.last == commit + 1
    assert cluster[1].log.commit == commit
    cluster.crash(1)
    cluster.run(5_000 * MS)
    assert cluster[4].elections.role is FOLLOWER
    assert cluster[4].status()["role"] == "learner"
    cluster.check()


@pytest.mark.parametrize("sides", [([1, 4], [2], [3]), ([1, 2, 3], [4])], ids=["steps down", "is cut off"])
def test_4_2_1_learner_forgets_a_silent_leader_as_a_voter_does(sides: tuple[list[int], ...]) -> None:
    cluster = with_learner()
    cluster.run(5_000 * MS)
    assert cluster[4].leader == 1
    cluster.partition(*sides)
    cluster.run(5_000 * MS)
    assert (cluster[4].leader, cluster[4].elections.role) == (0, FOLLOWER)
    cluster.heal()
    cluster.run(5_000 * MS)
    assert cluster[4].leader == cluster[1].leader != 0
    cluster.check()


def test_4_2_2_removed_leader_leads_until_the_change_is_committed_then_steps_down() -> None:
    cluster = cluster_with_leader()
    cluster.cut = {(2, 1), (3, 1)}
    request = cluster.administer(1, RemoveMember(1))
    cluster.settle()
    assert cluster[1].elections.role is LEADER
    cluster.heal()
    cluster.run(1_000 * MS)
    assert isinstance(cluster.outcome(1, request), Done)
    assert cluster[1].elections.role is FOLLOWER
    assert cluster.leader() in {2, 3}
    assert cluster[2].members.voters == (2, 3)
    cluster.check()


def test_4_2_2_server_removed_by_uncommitted_configuration_still_takes_part_in_elections() -> None:
    cluster = cluster_with_leader(2)
    cluster.administer(1, RemoveMember(1))
    cluster.settle(disks=[])
    core = cluster[1]
    while core.members.joint:  # until the leader has appended the configuration without itself
        for packet in list(cluster.network):
            cluster.network.remove(packet)
            cluster.deliver(packet)
        for number in (1, 2):
            if core.members.joint:
                cluster.sync(number)
    cluster.sync(1)
    cluster.network.clear()
    cluster.crash(1)
    cluster.crash(2)
    cluster.restart(1)
    cluster.restart(2)
    assert not cluster[1].members.votes(1)
    assert cluster[2].members.votes(1), "it knows only the joint configuration, and needs 1"
    assert cluster.run(10_000 * MS, lambda: cluster.leader() == 2)
    assert cluster[2].members.voters == (2,)
    cluster.check()


def test_4_2_3_server_with_live_leader_ignores_vote_requests() -> None:
    cluster = cluster_with_leader()
    cluster.run(100 * MS)
    term = cluster[2].elections.term
    cluster.receive(2, 3, RequestVote(term + 5, 99, term + 4))
    assert not cluster.network
    assert (cluster[2].elections.term, cluster[2].leader) == (term, 1)
    cluster.receive(1, 3, RequestVote(term + 5, 99, term + 4))
    assert cluster[1].elections.role is LEADER
    cluster.receive(2, 3, RequestVote(term + 1, 99, term, transfer=True))
    assert cluster[2].elections.vote == 3, "a leadership transfer bypasses leader stickiness"
    cluster.check()


def test_4_2_3_leader_grants_no_pre_vote_to_its_predecessor() -> None:
    cluster = cluster_with_leader()
    cluster.administer(1, TransferLeadership(2))
    cluster.run(200 * MS)
    term = cluster[2].elections.term
    cluster.receive(2, 1, RequestPreVote(term + 1, cluster[1].log.last, term))
    assert [reply.granted for reply in sent(cluster, PreVoteReply)] == [False]


def test_4_3_joint_change_enters_and_leaves_joint_configuration() -> None:
    start = members_of([1, 2, 3], [4, 5])
    target = apply_change(start, ReplaceMembers((3, 4)))
    assert (target.voters, target.learners) == ((3, 4), (5,))
    step = enter_joint(start, target)
    assert (step.voters, step.outgoing, step.learners) == ((3, 4), (1, 2, 3), (5,))
    assert [member.node for member in step.known] == [1, 2, 3, 4, 5]
    assert leave_joint(step) == target
    assert [member.node for member in target.known] == [3, 4, 5]


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (AddMember(Member(0)), "1 or more"),
        (AddMember(Member(1, "host1:7101", "host1:7001")), "already a member"),
        (PromoteMember(1), "not a learner"),
        (PromoteMember(9), "not a learner"),
        (RemoveMember(9), "not a member"),
        (ReplaceMembers((1, 8, 9)), "not members yet: 8, 9"),
        (ReplaceMembers(()), "last voter"),
    ],
)
def test_4_3_invalid_membership_change_is_rejected_with_reason(change: object, words: str) -> None:
    cluster = cluster_with_leader()
    request = cluster.administer(1, change)
    outcome = cluster.outcome(1, request)
    assert isinstance(outcome, Refused)
    assert outcome.reason == REASON_INVALID
    assert words in outcome.detail
    cluster.check()


def test_4_3_membership_change_is_rejected_unless_sent_to_leader() -> None:
    cluster = cluster_with_leader()
    assert rejection_reason(cluster, 2, cluster.administer(2, RemoveMember(3))) == REASON_NOT_LEADER
    alone = Cluster(3)
    assert rejection_reason(alone, 2, alone.administer(2, RemoveMember(3))) == REASON_NO_LEADER
    assert rejection_reason(cluster, 1, cluster.administer(1, "nonsense")) == REASON_INVALID
    cluster.check()


def test_4_3_next_leader_completes_pending_membership_change() -> None:
    cluster = cluster_with_leader(4)
    cluster.administer(1, RemoveMember(4))
    for packet in [packet for packet in cluster.network if packet.receiver == 2]:
        cluster.deliver(packet)
    cluster.sync(2)
    cluster.network.clear()
    cluster.crash(1)
    assert cluster[2].members.outgoing == (1, 2, 3, 4)
    cluster.elect(2)
    assert cluster[2].members.voters == (1, 2, 3)
    assert not cluster[2].members.joint
    cluster.restart(1)
    cluster.run(1_000 * MS)
    assert cluster[1].members == cluster[2].members
    cluster.check()


# -- 6.2, 6.4: clients


def test_6_2_leader_without_quorum_contact_steps_down() -> None:
    cluster = cluster_with_leader()
    cluster.partition([1], [2, 3])
    cluster.run(2200 * MS)
    assert cluster[1].elections.role is FOLLOWER
    assert cluster[1].leader == 0
    cluster.check()


def test_6_4_read_waits_for_a_quorum_to_confirm_the_leader() -> None:
    cluster = cluster_with_leader()
    request = cluster.read(1)
    (beat, _) = sent(cluster, Heartbeat, 1)
    assert cluster.outcome(1, request) is None
    cluster.receive(1, 2, HeartbeatReply(1, beat.round, 1))
    assert cluster.outcome(1, request) == ReadAt(1)
    cluster.check()


def test_6_4_reply_to_earlier_heartbeat_round_does_not_confirm_read() -> None:
    cluster = cluster_with_leader()
    cluster.now_ns = cluster[1].deadline_ns
    cluster.wake(1)
    earlier = cluster[1].rounds.round
    request = cluster.read(1)
    cluster.receive(1, 2, HeartbeatReply(1, earlier, 1))
    cluster.receive(1, 3, HeartbeatReply(1, earlier, 1))
    assert cluster.outcome(1, request) is None
    cluster.receive(1, 3, HeartbeatReply(1, earlier + 1, 1))
    assert cluster.outcome(1, request) == ReadAt(1)
    cluster.check()


def test_6_4_one_round_serves_a_batch_and_later_reads_wait_for_the_next() -> None:
    cluster = cluster_with_leader()
    core = cluster[1]
    for request in range(100, 164):
        cluster.read_floors[(1, request)] = 1
        core.read(cluster.now_ns, request)
    cluster.turn(1)
    assert len(sent(cluster, Heartbeat, 1, 2)) == 1
    late = cluster.read(1)
    assert len(sent(cluster, Heartbeat, 1, 2)) == 1
    first = core.rounds.round
    cluster.receive(1, 2, HeartbeatReply(1, first, 1))
    assert all(cluster.outcome(1, request) == ReadAt(1) for request in range(100, 164))
    assert cluster.outcome(1, late) is None
    assert core.rounds.round == first + 1
    cluster.receive(1, 2, HeartbeatReply(1, first + 1, 1))
    assert cluster.outcome(1, late) == ReadAt(1)
    cluster.check()


def test_6_4_follower_sends_one_read_index_request_per_batch() -> None:
    cluster = cluster_with_leader()
    core = cluster[2]
    for request in range(100, 164):
        cluster.read_floors[(2, request)] = 1
        core.read(cluster.now_ns, request)
    cluster.turn(2)
    assert len(sent(cluster, ReadIndex, 2, 1)) == 1
    late = cluster.read(2)
    assert len(sent(cluster, ReadIndex, 2, 1)) == 1
    cluster.settle()
    assert all(cluster.outcome(2, request) == ReadAt(1) for request in (*range(100, 164), late))
    cluster.check()


def test_6_4_lost_read_index_request_is_retried_then_rejected() -> None:
    cluster = cluster_with_leader()
    cluster.cut = {(2, 1)}
    request = cluster.read(2)
    cluster.run(150 * MS)
    assert cluster.outcome(2, request) is None
    cluster.heal()
    cluster.run(200 * MS)
    assert cluster.outcome(2, request) == ReadAt(1)
    cluster.cut = {(2, 1)}
    request = cluster.read(2)
    cluster.run(800 * MS)
    assert rejection_reason(cluster, 2, request) == REASON_NO_LEADER
    cluster.check()


def test_6_4_read_index_reply_for_other_batch_is_ignored() -> None:
    cluster = cluster_with_leader()
    request = cluster.read(2)
    (query,) = sent(cluster, ReadIndex, 2, 1)
    cluster.receive(2, 1, ReadIndexReply(1, query.number - 1, 0))
    assert cluster.outcome(2, request) is None
    cluster.receive(2, 1, ReadIndexReply(1, query.number, 1))
    assert cluster.outcome(2, request) == ReadAt(1)
    cluster.check()


def test_6_4_read_index_request_ids_differ_across_restarts() -> None:
    cluster = cluster_with_leader()
    before = cluster[2].read_index.batch_id
    cluster.crash(2)
    cluster.restart(2)
    assert abs(cluster[2].read_index.batch_id - before) > 1 << 32
    cluster.check()


def test_6_4_reads_are_rejected_without_leader_and_on_leader_change() -> None:
    cluster = Cluster(3)
    assert rejection_reason(cluster, 2, cluster.read(2)) == REASON_NO_LEADER
    cluster.elect(1)
    pending = cluster.read(2)
    cluster.receive(2, 3, Heartbeat(9, 0, 1))
    assert rejection_reason(cluster, 2, pending) == REASON_NO_LEADER
    pending = cluster.read(1)
    cluster.receive(1, 3, Heartbeat(9, 0, 1))
    assert rejection_reason(cluster, 1, pending) == REASON_NO_LEADER
    cluster.check()


@pytest.mark.parametrize(("voters", "needs_round"), [(3, False), (4, True), (5, True)])
def test_6_4_follower_read_needs_no_round_if_it_and_the_leader_are_a_quorum(
    voters: int, needs_round: bool
) -> None:
    cluster = cluster_with_leader(voters)
    cluster.read(2)
    packets = list(cluster.network)
    cluster.network.clear()
    for packet in packets:
        cluster.deliver(packet)
    assert bool(sent(cluster, ReadIndexReply, 1, 2)) != needs_round


def answers_at_once(cluster: Cluster, sender: int) -> bool:
    """Return whether leader 1 grants a ReadIndex request of its term without a heartbeat round."""
    cluster.receive(1, sender, ReadIndex(cluster[1].term, 7))
    return any(not reply.refused for reply in sent(cluster, ReadIndexReply, 1, sender))


def test_6_4_read_index_request_of_a_learner_confirms_nothing() -> None:
    cluster = with_learner()
    assert not answers_at_once(cluster, 4)
    assert answers_at_once(cluster, 2)


def test_6_4_read_index_request_must_complete_both_majorities_of_a_joint_configuration() -> None:
    cluster = with_learner()
    cluster.administer(1, ReplaceMembers((1, 2, 4)))
    assert cluster[1].members.joint
    assert [answers_at_once(cluster, sender) for sender in (2, 3, 4)] == [True, False, False]


def test_6_4_leader_that_is_being_removed_does_not_count_itself_for_a_read() -> None:
    cluster = with_learner()
    cluster.administer(1, ReplaceMembers((2, 3, 4)))
    assert cluster[1].members.joint
    assert not answers_at_once(cluster, 2)


def test_6_4_read_index_request_waits_for_a_commit_in_the_current_term() -> None:
    cluster = cluster_with_leader()
    cluster.propose(1, b"a")
    cluster[1].as_leader.first_index = cluster[1].log.last  # As if that entry had begun the term.
    assert not answers_at_once(cluster, 2)


def test_6_4_read_index_request_from_an_earlier_term_confirms_nothing() -> None:
    cluster = cluster_with_leader()
    for successor, leader in ((2, 1), (1, 2)):
        cluster.administer(leader, TransferLeadership(successor))
        cluster.settle()
    cluster.receive(1, 3, ReadIndex(1, 7))
    assert [reply.refused for reply in sent(cluster, ReadIndexReply, 1, 3)] == [True]


def test_6_4_delayed_read_index_request_serves_no_read_after_its_sender_has_voted() -> None:
    cluster = cluster_with_leader()
    earlier = cluster.read(2)
    (delayed,) = sent(cluster, ReadIndex, 2, 1)
    cluster.network.clear()
    cluster.receive(3, 1, TimeoutNow(1))
    cluster.partition([1], [2, 3])
    cluster.settle()
    cluster.propose(3, b"a")
    cluster.settle()
    later = cluster.read(2)
    cluster.heal()
    cluster.receive(1, 2, delayed)
    (stale,) = sent(cluster, ReadIndexReply, 1, 2)
    assert (stale.refused, stale.index) == (False, 1)
    cluster.receive(2, 1, stale)
    assert rejection_reason(cluster, 2, earlier) == REASON_NO_LEADER
    assert cluster.outcome(2, later) is None
    cluster.settle()
    assert cluster.outcome(2, later) == ReadAt(3)
    cluster.check()


@pytest.mark.parametrize("reader", [2, 4], ids=["one of five voters", "learner of three voters"])
def test_6_4_deposed_leader_rejects_pending_follower_reads(reader: int) -> None:
    cluster = with_learner() if reader == 4 else cluster_with_leader(5)
    pending = cluster.read(reader)
    packets = list(cluster.network)
    cluster.network.clear()
    for packet in packets:
        cluster.deliver(packet)
    cluster.receive(1, 3, AppendReply(9, 0))
    assert sent(cluster, ReadIndexReply, 1, reader)[0].refused
    cluster.settle()
    assert rejection_reason(cluster, reader, pending) == REASON_NO_LEADER
    cluster.check()


# -- 6.4.1: leases


def test_6_4_1_lease_read_sends_no_messages() -> None:
    cluster = cluster_with_leader(3, LEASED)
    cluster.run(150 * MS)
    cluster.network.clear()
    request = cluster.read(1)
    assert cluster.outcome(1, request) == ReadAt(1)
    assert not cluster.network
    cluster.check()


def test_6_4_1_lease_starts_at_heartbeat_send_time_and_allows_for_drift() -> None:
    cluster = cluster_with_leader(3, LEASED)
    core = cluster[1]
    cluster.now_ns = core.deadline_ns
    cluster.wake(1)
    sent_ns = cluster.now_ns
    beat = core.rounds.round
    cluster.now_ns += 300 * MS  # The reply is delayed.
    cluster.receive(1, 2, HeartbeatReply(1, beat, 1))
    lease_ns = int(500 * MS * 0.95 / 1.05)
    assert core.as_leader.has_lease(sent_ns + lease_ns - 1)
    assert not core.as_leader.has_lease(sent_ns + lease_ns)
    cluster.check()


def test_6_4_1_lease_read_waits_for_commit_in_current_term() -> None:
    cluster = cluster_with_leader(3, LEASED)
    cluster.run(150 * MS)
    core = cluster[1]
    core.as_leader.first_index = core.log.last  # as if the entry of this term were still to be committed
    cluster.propose(1, b"a")
    core.as_leader.first_index = core.log.last
    request = cluster.read(1)
    assert cluster.outcome(1, request) is None
    cluster.settle()
    assert cluster.outcome(1, request) == ReadAt(2)
    cluster.check()


def test_6_4_1_votes_are_denied_for_election_timeout_after_leader_contact() -> None:
    cluster = cluster_with_leader(3, LEASED)
    cluster.run(100 * MS)
    cluster.network.clear()
    contact_ns = cluster[2].elections.leader_contact_ns
    for after_ns, granted in ((499 * MS, False), (500 * MS, True)):
        cluster.now_ns = contact_ns + after_ns
        cluster.network.clear()
        cluster.receive(2, 3, RequestPreVote(2, 1, 1))
        assert [reply.granted for reply in sent(cluster, PreVoteReply, 2, 3)] == [granted]
        before = cluster[2].elections.vote
        cluster.receive(2, 3, RequestVote(2, 1, 1))
        assert (cluster[2].elections.vote == 3) == granted, before
    cluster.check()


def test_6_4_1_after_a_restart_a_vote_waits_for_an_election_timeout() -> None:
    cluster = cluster_with_leader(3, LEASED)
    cluster.crash(2)
    cluster.restart(2)
    started_ns = cluster.now_ns
    for after_ns, granted in ((499 * MS, False), (500 * MS, True)):
        cluster.now_ns = started_ns + after_ns
        cluster.receive(2, 3, RequestVote(2, 1, 1))
        assert (cluster[2].elections.vote == 3) == granted
    cluster.check()


def test_6_4_1_transfer_ends_the_lease_for_the_rest_of_the_term() -> None:
    cluster = cluster_with_leader(3, LEASED)
    cluster.run(150 * MS)
    assert cluster[1].as_leader.has_lease(cluster.now_ns)
    cluster.administer(1, TransferLeadership(3))
    assert not cluster[1].as_leader.has_lease(cluster.now_ns)
    cluster.cut = {(1, 3), (3, 1)}
    cluster.run(1_000 * MS)
    assert cluster[1].elections.role is LEADER, "the transfer was aborted"
    assert not cluster[1].as_leader.has_lease(cluster.now_ns)
    request = cluster.read(1)
    cluster.settle()
    assert isinstance(cluster.outcome(1, request), ReadAt), "reads fall back to heartbeat rounds"
    cluster.check()


def test_6_4_1_peer_lost_hint_does_not_cut_lease_short() -> None:
    cluster = cluster_with_leader(3, LEASED)
    cluster.run(150 * MS)
    deadline_ns = cluster[2].deadline_ns
    cluster[2].peer_lost(cluster.now_ns, 1)
    assert cluster[2].leader == 1
    assert cluster[2].deadline_ns == deadline_ns
    cluster.check()


def test_6_4_1_lease_expires_before_next_election_under_maximum_drift() -> None:
    drift = 0.2
    options = RaftOptions(lease_reads=True, clock_drift=drift)
    min_vote_denial_ns = options.election_ns / (1 + drift)  # On the follower with the fastest clock.
    longest_lease_ns = options.lease_duration_ns / (1 - drift)  # On a leader with the slowest clock.
    assert longest_lease_ns <= min_vote_denial_ns + 2


# -- 9.6: pre-vote


def test_9_6_pre_candidate_changes_nothing_durable() -> None:
    cluster = cluster_with_leader()
    cluster.cut = {(1, 3), (2, 3), (3, 1), (3, 2)}
    term = cluster[3].elections.term
    written = cluster.nodes[3].disk.written
    cluster.run(10_000 * MS)
    assert cluster[3].elections.role in {PRE_CANDIDATE, FOLLOWER}
    assert cluster[3].elections.term == term
    assert cluster.nodes[3].disk.written == written
    cluster.check()


def test_9_6_server_rejoining_after_partition_does_not_depose_leader() -> None:
    cluster = cluster_with_leader()
    cluster.partition([1, 2], [3])
    cluster.run(10_000 * MS)
    cluster.heal()
    cluster.run(2_000 * MS)
    assert cluster.leader() == 1
    assert cluster[1].elections.term == 1
    assert cluster[3].leader == 1
    cluster.check()


@pytest.mark.parametrize(
    ("term", "last", "granted"),
    [(2, (1, 1), True), (2, (0, 0), False), (1, (1, 1), False), (9, (5, 5), True), (2, (9, 1), True)],
)
def test_9_6_pre_vote_follows_vote_rules_without_changing_term(
    term: int, last: tuple[int, int], granted: bool
) -> None:
    cluster = with_logs({1: [1], 2: [1], 3: [1]}, 1)
    cluster.receive(2, 1, RequestPreVote(term, *last))
    assert sent(cluster, PreVoteReply, 2, 1) == [PreVoteReply(1, term, granted)]
    assert (cluster[2].elections.term, cluster[2].elections.vote) == (1, 0)
    cluster.check()


def test_9_6_pre_vote_rejection_updates_pre_candidate_term() -> None:
    cluster = with_logs({1: [1], 2: [1], 3: [1]}, 1)
    cluster.campaign(1)
    cluster.receive(1, 2, PreVoteReply(6, 2, False))
    assert (cluster[1].elections.role, cluster[1].elections.term) == (FOLLOWER, 6)
    cluster.check()


def test_9_6_simultaneous_pre_candidates_elect_leader_quickly() -> None:
    for seed in range(50):
        cluster = Cluster(3, seed=seed)
        cluster.elect(1)
        cluster.run(100 * MS)
        cluster.crash(1)
        for number in (2, 3):
            cluster[number].peer_lost(cluster.now_ns, 1)
            cluster.turn(number)
        before_ns = cluster.now_ns
        for number in (2, 3):
            cluster.campaign(number)
        assert cluster.run_until_leader(3_000 * MS)
        assert cluster.now_ns - before_ns <= 150 * MS
        cluster.check()


def test_9_6_lost_leader_is_replaced_in_a_fraction_of_the_timeout() -> None:
    for seed in range(50):
        cluster = Cluster(3, seed=seed)
        cluster.elect(1)
        cluster.run(150 * MS)
        cluster.crash(1)
        before_ns = cluster.now_ns
        for number in (2, 3):
            cluster[number].peer_lost(cluster.now_ns, 1)
            cluster.turn(number)
        assert cluster.run_until_leader(3_000 * MS)
        assert cluster.now_ns - before_ns <= 200 * MS
        cluster.check()


def test_9_6_false_peer_lost_hint_does_not_depose_leader() -> None:
    cluster = cluster_with_leader()
    cluster.run(150 * MS)
    cluster[2].peer_lost(cluster.now_ns, 1)
    cluster.turn(2)
    cluster.run(3_000 * MS)
    assert cluster.leader() == 1
    assert cluster[1].elections.term == 1
    cluster.check()


# -- 10.2.1: the leader's disk, batches, pipelines


def test_10_2_1_leader_sends_before_its_own_disk_has_the_entry() -> None:
    cluster = cluster_with_leader()
    cluster.propose(1, b"a")
    assert cluster.nodes[1].disk.unsynced
    assert len(sent(cluster, Append, 1)) == 2
    cluster.check()


def test_10_2_1_entry_may_be_committed_before_the_leaders_disk_has_it() -> None:
    cluster = cluster_with_leader()
    cluster.propose(1, b"a")
    cluster.settle(disks=[2, 3])
    assert cluster[1].log.commit == 2
    assert cluster[1].log.durable == 1
    cluster.check()


def test_10_2_1_proposals_of_one_turn_share_one_append_message() -> None:
    cluster = cluster_with_leader()
    core = cluster[1]
    for request in range(5):
        core.propose(cluster.now_ns, request, f"{request}".encode())
    effects = core.take(cluster.now_ns)
    assert [send.peer for send in effects.send] == [2, 3]
    assert effects.send[0].message is effects.send[1].message
    assert [entry.payload for entry in effects.send[0].message.entries] == [b"0", b"1", b"2", b"3", b"4"]
    core.check()


def test_10_2_1_appends_are_pipelined_within_the_window() -> None:
    options = RaftOptions(max_inflight_messages=3, max_append_bytes=100)
    cluster = cluster_with_leader(3, options)
    assert cluster[1].followers.progress[2].state is REPLICATE
    for position in range(6):
        cluster.propose(1, b"%d" % position)
    assert len(sent(cluster, Append, 1, 2)) == 3
    cluster.receive(1, 2, AppendReply(1, 3))
    assert len(sent(cluster, Append, 1, 2)) == 5
    cluster.check()


def test_10_2_1_inflight_bytes_are_bounded() -> None:
    options = RaftOptions(max_inflight_bytes=3_000, max_append_bytes=1_000)
    cluster = cluster_with_leader(3, options)
    for _ in range(10):
        cluster.propose(1, b"x" * 900)
    assert 3 <= len(sent(cluster, Append, 1, 2)) <= 4
    cluster.check()


def test_10_2_1_lost_append_is_sent_again() -> None:
    cluster = cluster_with_leader()
    for position in range(3):
        cluster.propose(1, b"%d" % position)
    cluster.network = [packet for packet in cluster.network if packet.receiver != 3]
    cluster.run(1_000 * MS)
    assert cluster.nodes[3].disk.state.commands == [b"0", b"1", b"2"]
    cluster.check()
