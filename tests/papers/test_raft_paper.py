"""One test per claim of "In Search of an Understandable Consensus Algorithm (Extended Version)",
Ongaro and Ousterhout, 2014: figure 2 and sections 5 to 8."""

import pytest
from tests.support.protocols.cluster import MS
from tests.support.protocols.raft_cluster import Cluster, members_of, records_of, sent, terms_of, with_logs

from comity.protocols.raft import RaftOptions
from comity.protocols.raft.elections import CANDIDATE, FOLLOWER, LEADER
from comity.protocols.raft.messages import (
    Append,
    AppendReply,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    RequestVote,
    VoteReply,
)
from comity.replica import (
    REASON_NOT_LEADER,
    Accepted,
    Done,
    EntryKind,
    IllegalTransition,
    ReadAt,
    Refused,
    RemoveMember,
    ReplaceMembers,
)

PLAIN = RaftOptions(pre_vote=False, check_quorum=False)
"""Elections as in the paper, without the pre-vote and check-quorum extensions of the thesis."""


def plain(voters: int = 3) -> Cluster:
    return Cluster(voters, options=PLAIN)


def cluster_with_leader(voters: int = 3, options: RaftOptions | None = None) -> Cluster:
    cluster = Cluster(voters, options=options)
    cluster.elect(1)
    return cluster


# -- 5.1, figure 2: rules for all servers


def test_5_1_server_adopts_higher_term() -> None:
    cluster = plain()
    cluster.receive(1, 2, Heartbeat(7, 0, 1))
    assert cluster[1].elections.term == 7
    cluster[1].check()


def test_5_1_candidate_or_leader_with_a_stale_term_becomes_follower() -> None:
    for kind in ("candidate", "leader"):
        cluster = plain()
        if kind == "leader":
            cluster.elect(1)
        else:
            cluster.campaign(1)
            assert cluster[1].elections.role is CANDIDATE
        cluster.receive(1, 2, AppendReply(9, 0))
        assert cluster[1].elections.role is FOLLOWER
        assert cluster[1].elections.term == 9
        cluster.check()


def test_5_1_request_with_stale_term_is_rejected_with_current_term() -> None:
    cluster = with_logs({1: [1], 2: [1], 3: [1]}, 5)
    for request in (RequestVote(3, 9, 3), Append(3, 0, 0, 0, [Entry(3, 0, b"x")]), Heartbeat(3, 0, 1)):
        cluster.network.clear()
        cluster.receive(1, 2, request)
        (packet,) = cluster.network
        assert packet.message.term == 5
        assert not getattr(packet.message, "granted", False)
    assert terms_of(cluster, 1) == [1]
    cluster.check()


def test_5_1_terms_survive_a_crash() -> None:
    cluster = plain()
    cluster.receive(1, 2, Heartbeat(7, 0, 1))
    cluster.sync(1)
    cluster.crash(1)
    cluster.restart(1)
    assert cluster[1].elections.term == 7
    cluster.check()


def test_figure_2_reply_in_new_term_waits_until_term_is_durable() -> None:
    cluster = plain()
    cluster.receive(1, 2, Heartbeat(7, 0, 1))
    assert not sent(cluster, HeartbeatReply)
    cluster.sync(1)
    assert sent(cluster, HeartbeatReply, 1, 2)
    cluster.check()


# -- 5.2: leader election


def test_5_2_servers_start_as_followers() -> None:
    cluster = plain()
    assert all(cluster[number].elections.role is FOLLOWER for number in (1, 2, 3))
    cluster.check()


def test_5_2_follower_becomes_candidate_on_election_timeout() -> None:
    cluster = plain()
    cluster.now_ns = cluster[2].deadline_ns
    cluster.wake(2)
    assert cluster[2].elections.role is CANDIDATE
    assert cluster[2].elections.term == 1
    assert cluster[2].elections.vote == 2
    cluster.check()


def test_5_2_heartbeats_keep_follower_from_campaigning() -> None:
    cluster = plain()
    for step in range(1, 100):
        cluster.now_ns = step * 100 * MS
        cluster.receive(2, 1, Heartbeat(1, 0, step))
        cluster.wake(2)
        assert cluster[2].elections.role is FOLLOWER
    cluster.check()


def test_5_2_candidate_requests_votes_once_own_vote_is_durable() -> None:
    cluster = plain(5)
    cluster.campaign(3)
    assert not sent(cluster, RequestVote)
    cluster.sync(3)
    assert [packet.receiver for packet in cluster.network] == [1, 2, 4, 5]
    cluster.check()


@pytest.mark.parametrize(
    ("voters", "granted", "refused", "role"),
    [
        (1, [], [], LEADER),
        (3, [2], [], LEADER),
        (3, [2], [3], LEADER),
        (3, [], [2], CANDIDATE),
        (3, [], [2, 3], FOLLOWER),
        (5, [2], [], CANDIDATE),
        (5, [2, 3], [], LEADER),
        (5, [2], [3, 4], CANDIDATE),
        (5, [2], [3, 4, 5], FOLLOWER),
        (4, [2], [], CANDIDATE),
        (4, [2, 3], [], LEADER),
    ],
)
def test_5_2_majority_of_votes_wins(voters: int, granted: list[int], refused: list[int], role: int) -> None:
    cluster = plain(voters)
    if voters > 1:
        cluster.campaign(1)
    cluster.sync(1)
    for node in granted:
        cluster.receive(1, node, VoteReply(1, True))
    for node in refused:
        cluster.receive(1, node, VoteReply(1, False))
    assert cluster[1].elections.role == role
    cluster.check()


def test_5_2_own_vote_counts_only_once_it_is_durable() -> None:
    cluster = plain(3)
    cluster.campaign(1)
    cluster.receive(1, 2, VoteReply(1, True))
    assert cluster[1].elections.role is CANDIDATE
    cluster.sync(1)
    assert cluster[1].elections.role is LEADER
    cluster.check()


def test_5_2_same_vote_counts_once() -> None:
    cluster = plain(5)
    cluster.campaign(1)
    cluster.sync(1)
    for _ in range(3):
        cluster.receive(1, 2, VoteReply(1, True))
    assert cluster[1].elections.role is CANDIDATE
    cluster.check()


def test_5_2_server_grants_one_vote_per_term_to_first_candidate() -> None:
    cluster = plain()
    for candidate, rival in ((1, 3), (3, 1)):
        term = cluster[2].elections.term + 1
        cluster.network.clear()
        cluster.receive(2, candidate, RequestVote(term, 0, 0))
        cluster.receive(2, rival, RequestVote(term, 0, 0))
        cluster.receive(2, candidate, RequestVote(term, 0, 0))
        cluster.sync(2)
        replies = [(packet.receiver, packet.message.granted) for packet in cluster.network]
        assert replies == [(candidate, True), (rival, False), (candidate, True)]
    cluster.check()


def test_5_2_vote_is_sent_only_once_durable_and_survives_crash() -> None:
    cluster = plain()
    cluster.receive(2, 1, RequestVote(1, 0, 0))
    assert not cluster.network
    cluster.crash(2)
    cluster.restart(2)
    assert (cluster[2].elections.term, cluster[2].elections.vote) == (0, 0)
    cluster.receive(2, 1, RequestVote(1, 0, 0))
    cluster.sync(2)
    cluster.crash(2)
    cluster.restart(2)
    cluster.network.clear()
    cluster.receive(2, 3, RequestVote(1, 0, 0))
    cluster.sync(2)
    assert sent(cluster, VoteReply, 2, 3) == [VoteReply(1, False)]
    cluster.check()


def test_5_2_candidate_follows_a_leader_of_its_term() -> None:
    for message in (Heartbeat(1, 0, 1), Append(1, 0, 0, 0, [])):
        cluster = plain()
        cluster.campaign(1)
        cluster.receive(1, 2, message)
        assert (cluster[1].elections.role, cluster[1].leader) == (FOLLOWER, 2)
        cluster.check()


def test_5_2_candidate_rejects_leader_of_earlier_term() -> None:
    cluster = with_logs({1: [1], 2: [1], 3: [1]}, 3, options=PLAIN)
    cluster.campaign(1)
    cluster.receive(1, 2, Heartbeat(3, 0, 1))
    assert (cluster[1].elections.role, cluster[1].elections.term) == (CANDIDATE, 4)
    cluster.check()


def test_5_2_candidate_that_times_out_starts_a_new_election_in_a_new_term() -> None:
    cluster = plain()
    cluster.campaign(1)
    cluster.now_ns = cluster[1].deadline_ns
    cluster.wake(1)
    assert (cluster[1].elections.role, cluster[1].elections.term) == (CANDIDATE, 2)
    cluster.check()


def test_5_2_election_timeouts_are_random_within_the_interval() -> None:
    options = PLAIN
    drawn = set()
    for seed in range(200):
        core = Cluster(3, options=options, seed=seed)[2]
        assert options.election_ns <= core.deadline_ns <= options.election_max_ns
        drawn.add(core.deadline_ns // (50 * MS))
    assert len(drawn) >= 10, "the timeouts do not spread"


@pytest.mark.slow
def test_5_2_split_votes_are_rare_and_resolved_quickly() -> None:
    split = 0
    for seed in range(100):
        cluster = Cluster(4, options=PLAIN, seed=seed)
        for number in (2, 3):  # Two simultaneous candidates among four voters split the vote.
            cluster.campaign(number)
        started_ns = cluster.now_ns
        assert cluster.run_until_leader(3000 * MS)
        split += cluster.now_ns - started_ns > 300 * MS
        cluster.check()
    assert split <= 5, f"{split} of 100 split votes took more than 300 ms"


def test_5_2_leader_sends_heartbeats_while_idle() -> None:
    cluster = cluster_with_leader()
    cluster.run(50 * MS)
    beats = 0
    for _ in range(10):
        cluster.now_ns = cluster[1].deadline_ns
        cluster.wake(1)
        beats += len(sent(cluster, Heartbeat, 1, 2))
        cluster.settle()
    assert beats == 10
    cluster.check()


def test_figure_3_second_leader_in_one_term_is_ignored() -> None:
    cluster = cluster_with_leader()
    core = cluster[2]
    cluster.receive(2, 3, Append(core.elections.term, 0, 0, 0, [Entry(core.elections.term, 0, b"forged")]))
    assert (core.leader, core.dropped) == (1, {"a second leader in one term": 1})
    cluster.receive(1, 3, Heartbeat(core.elections.term, 0, 1))
    assert cluster[1].elections.role is LEADER
    cluster.check()


def test_figure_4_illegal_role_transitions_raise() -> None:
    core = cluster_with_leader()[1]
    for change in (
        core.elections.become_candidate,
        core.elections.become_pre_candidate,
        core.elections.become_leader,
    ):
        with pytest.raises(IllegalTransition):
            change(0)
        assert core.elections.role is LEADER
    follower = plain()[2]
    with pytest.raises(IllegalTransition):
        follower.elections.become_leader(0)
    core.check()
    follower.check()


# -- 5.3: log replication


def test_5_3_leader_appends_then_replicates_then_commits_then_applies() -> None:
    cluster = cluster_with_leader()
    request = cluster.propose(1, b"a")
    assert cluster.outcome(1, request) == Accepted(2)
    assert [message.entries[-1].payload for message in sent(cluster, Append)] == [b"a", b"a"]
    assert cluster[1].log.commit == 1
    cluster.settle()
    assert [cluster.nodes[number].disk.state.commands for number in (1, 2, 3)] == [[b"a"]] * 3
    cluster.check()


def test_5_3_follower_rejects_proposal_with_leader_hint() -> None:
    cluster = cluster_with_leader()
    request = cluster.propose(2, b"a")
    outcome = cluster.outcome(2, request)
    assert isinstance(outcome, Refused)
    assert (outcome.reason, outcome.leader) == (REASON_NOT_LEADER, 1)
    cluster.check()


@pytest.mark.parametrize(
    ("voters", "acknowledging", "committed"),
    [
        (1, [], True),
        (2, [], False),
        (2, [2], True),
        (3, [], False),
        (3, [2], True),
        (4, [2], False),
        (4, [2, 3], True),
        (5, [2], False),
        (5, [2, 3], True),
        (5, [2, 3, 4, 5], True),
    ],
)
def test_5_3_entry_is_committed_once_a_majority_holds_it(
    voters: int, acknowledging: list[int], committed: bool
) -> None:
    cluster = cluster_with_leader(voters)
    cluster.propose(1, b"a")
    cluster.network.clear()
    cluster.sync(1)
    for node in acknowledging:
        cluster.receive(1, node, AppendReply(cluster[1].elections.term, 2))
    assert cluster[1].log.commit == (2 if committed else 1)
    cluster.check()


def test_5_3_leader_counts_itself_only_when_its_own_disk_has_the_entry() -> None:
    cluster = cluster_with_leader()
    cluster.propose(1, b"a")
    cluster.receive(1, 2, AppendReply(cluster[1].elections.term, 2))
    assert cluster[1].log.commit == 1
    cluster.receive(1, 3, AppendReply(cluster[1].elections.term, 2))
    assert cluster[1].log.commit == 2, "two followers of three are a majority without the leader's disk"
    cluster.check()


def test_5_3_followers_learn_the_commit_index_from_the_leader() -> None:
    cluster = cluster_with_leader()
    cluster.receive(2, 1, Append(1, 1, 1, 1, [Entry(1, 0, b"a")]))
    assert cluster[2].log.commit == 1
    cluster.receive(2, 1, Append(1, 2, 1, 2, []))
    assert cluster[2].log.commit == 2
    cluster.check()


def test_5_3_follower_commits_only_up_to_matched_index() -> None:
    cluster = with_logs({1: [1, 1, 1], 2: [1, 2, 2], 3: [1]}, 2)
    cluster.receive(2, 1, Append(3, 1, 1, 3, []))
    assert cluster[2].log.commit == 1, "entries 2 and 3 may differ from the leader's"
    cluster.receive(2, 1, Heartbeat(3, 3, 0))
    assert cluster[2].log.commit == 1
    cluster.check()


def test_5_3_append_is_rejected_when_previous_entry_is_missing_or_differs() -> None:
    cluster = with_logs({1: [], 2: [1, 2], 3: []}, 2)
    for previous_index, previous_term in ((3, 2), (2, 1), (5, 3)):
        cluster.network.clear()
        cluster.receive(2, 1, Append(3, previous_index, previous_term, 0, [Entry(3, 0, b"x")]))
        cluster.sync(2)
        (reply,) = sent(cluster, AppendReply, 2, 1)
        assert reply.rejected == previous_index
        assert terms_of(cluster, 2) == [1, 2]
    cluster.check()


def test_5_3_conflicting_entry_and_all_after_it_are_dropped() -> None:
    cluster = with_logs({1: [], 2: [1, 1, 2, 2], 3: []}, 2)
    cluster.receive(2, 1, Append(3, 2, 1, 0, [Entry(3, 0, b"new")]))
    assert terms_of(cluster, 2) == [1, 1, 3]
    cluster.sync(2)
    cluster.crash(2)
    cluster.restart(2)
    assert terms_of(cluster, 2) == [1, 1, 3]
    cluster.check()


def test_5_3_stale_append_does_not_truncate_log() -> None:
    cluster = cluster_with_leader()
    for payload in (b"a", b"b", b"c"):
        cluster.propose(1, payload)
        cluster.settle()
    before = cluster.log(2)
    cluster.receive(2, 1, Append(1, 1, 1, 1, [Entry(1, 0, b"a")]))
    assert cluster.log(2) == before
    cluster.check()


def test_5_3_append_is_acknowledged_only_once_durable() -> None:
    cluster = cluster_with_leader()
    cluster.propose(1, b"a")
    packets, cluster.network = cluster.network, []
    for packet in packets:
        cluster.deliver(packet)
    assert not sent(cluster, AppendReply)
    cluster.sync(2)
    assert sent(cluster, AppendReply, 2, 1) == [AppendReply(1, 2)]
    cluster.check()


FIGURE_7 = {
    "a": [1, 1, 1, 4, 4, 5, 5, 6, 6],
    "b": [1, 1, 1, 4],
    "c": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
    "d": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
    "e": [1, 1, 1, 4, 4, 4, 4],
    "f": [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
}


@pytest.mark.parametrize("follower", sorted(FIGURE_7))
def test_figure_7_follower_log_converges_to_leader_log(follower: str) -> None:
    leader = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6]
    cluster = with_logs({1: leader, 2: FIGURE_7[follower], 3: leader}, 7, options=PLAIN)
    cluster.elect(1)
    assert terms_of(cluster, 1) == [*leader, 8]
    assert cluster.log(2) == cluster.log(1)
    assert cluster[2].log.commit == len(leader) + 1
    cluster.check()


@pytest.mark.parametrize("follower", sorted(FIGURE_7))
def test_5_3_backtracking_takes_at_most_one_rejection_per_conflicting_term(follower: str) -> None:
    leader = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6]
    logs = FIGURE_7[follower]
    cluster = with_logs({1: leader, 2: logs, 3: leader}, 7, options=PLAIN)
    cluster.campaign(1)
    cluster.sync(1)
    cluster.receive(1, 3, VoteReply(8, True))
    rejections = 0
    for _ in range(50):
        packets = [packet for packet in cluster.network if {packet.sender, packet.receiver} == {1, 2}]
        cluster.network.clear()
        for packet in packets:
            rejections += isinstance(packet.message, AppendReply) and packet.message.rejected > 0
            cluster.deliver(packet)
        for number in (1, 2):
            cluster.sync(number)
    assert cluster.log(2) == cluster.log(1)
    assert rejections <= len(set(logs) - set(leader)) + 1
    cluster.check()


def test_5_3_unreachable_follower_is_retried_indefinitely() -> None:
    cluster = cluster_with_leader()
    cluster.partition([1, 2], [3])
    cluster.propose(1, b"a")
    cluster.run(5_000 * MS)
    cluster.heal()
    cluster.run(1_000 * MS)
    assert cluster.nodes[3].disk.state.commands == [b"a"]
    cluster.check()


def test_5_3_slow_follower_does_not_block_commit() -> None:
    cluster = cluster_with_leader()
    cluster.cut = {(1, 3)}
    cluster.propose(1, b"a")
    cluster.settle()
    assert cluster[1].log.commit == cluster[2].log.commit == 2
    cluster.check()


# -- 5.4: safety


@pytest.mark.parametrize(
    ("own", "candidate", "granted"),
    [
        ([1], (1, 1), True),
        ([1], (2, 1), True),
        ([1, 1], (1, 1), False),
        ([1], (1, 2), True),
        ([1, 1], (1, 2), True),
        ([1, 2], (5, 1), False),
        ([], (0, 0), True),
    ],
)
def test_5_4_1_vote_goes_only_to_a_log_at_least_as_up_to_date(
    own: list[int], candidate: tuple[int, int], granted: bool
) -> None:
    cluster = with_logs({1: [], 2: own, 3: []}, 2)
    cluster.receive(2, 1, RequestVote(3, *candidate))
    cluster.sync(2)
    assert sent(cluster, VoteReply, 2, 1) == [VoteReply(3, granted)]
    assert cluster[2].elections.term == 3, "the term is adopted even where the vote is refused"
    cluster.check()


def test_5_4_2_figure_8_entry_of_an_earlier_term_is_not_committed_by_counting() -> None:
    options = RaftOptions(pre_vote=False, check_quorum=False, max_append_bytes=1, max_inflight_bytes=1)
    cluster = with_logs({1: [1, 2], 2: [1, 2], 3: [1], 4: [1], 5: [1, 3]}, 3, options=options)
    cluster.partition([1, 2, 3, 4], [5])
    core = cluster[1]
    cluster.campaign(1)
    cluster.sync(1)
    for node in (2, 3):
        cluster.receive(1, node, VoteReply(4, True))
    assert core.elections.role is LEADER
    cluster.network.clear()
    cluster.receive(1, 2, AppendReply(4, 2))
    cluster.receive(1, 3, AppendReply(4, 2))
    assert core.as_leader.quorum_match() == 2, "entry 2 is on a majority"
    assert core.log.commit == 0, "and could still be overwritten by server 5, as in (d)"
    cluster.sync(1)
    cluster.receive(1, 2, AppendReply(4, 3))
    cluster.receive(1, 3, AppendReply(4, 3))
    assert core.log.commit == 3, "once an entry of term 4 is, server 5 can no longer win, as in (e)"
    cluster.check()


def test_5_4_2_figure_8_case_d_overwrites_uncommitted_entry_held_by_majority() -> None:
    cluster = with_logs({1: [1, 2], 2: [1, 2], 3: [1, 2], 4: [1], 5: [1, 3]}, 4, options=PLAIN)
    cluster.crash(1)
    cluster.elect(5)
    assert [terms_of(cluster, number) for number in (2, 3, 4)] == [[1, 3, 5]] * 3
    cluster.restart(1)
    cluster.run(1_500 * MS)
    assert terms_of(cluster, 1)[:2] == [1, 3]
    cluster.check()


def test_5_4_3_leader_completeness_committed_entries_are_in_every_later_leader() -> None:
    for successor in (2, 3):
        cluster = cluster_with_leader()
        cluster.cut = {(1, 5 - successor), (5 - successor, 1)}
        cluster.propose(1, b"a")
        cluster.settle()
        cluster.heal()
        cluster.crash(1)
        assert cluster.run_until_leader(5_000 * MS)
        assert cluster.leader() == successor, "only the node that has the entry can win"
        cluster.restart(1)
        cluster.run(2_000 * MS)
        assert all(cluster.nodes[number].disk.state.commands == [b"a"] for number in (1, 2, 3))
        cluster.check()


def test_5_5_requests_are_idempotent() -> None:
    cluster = cluster_with_leader()
    append = Append(1, 1, 1, 1, [Entry(1, 0, b"a")])
    for _ in range(3):
        cluster.receive(2, 1, append)
    assert cluster.log(2) == [(1, b""), (1, b"a")]
    cluster.check()


def test_5_6_new_leader_is_elected_within_a_few_timeouts() -> None:
    for seed in range(20):
        cluster = Cluster(3, seed=seed)
        cluster.run(100 * MS)
        cluster.crash(cluster.leader())
        before_ns = cluster.now_ns
        assert cluster.run_until_leader(5_000 * MS)
        assert cluster.now_ns - before_ns <= 1_200 * MS
        cluster.check()


# -- 6: cluster membership changes


def test_6_joint_configuration_needs_both_majorities() -> None:
    members = members_of([1, 2, 3])
    joint = type(members)(voters=(3, 4, 5), outgoing=(1, 2, 3))
    assert not joint.quorum({1, 2})
    assert not joint.quorum({4, 5, 3})
    assert joint.quorum({1, 3, 4})
    assert joint.quorum({2, 1, 4, 5})


def replacement_in_progress() -> tuple[Cluster, int]:
    """Start replacing voters 1, 2, 3 with 3, 4, 5, after nodes 4 and 5 have caught up as learners."""
    cluster = cluster_with_leader()
    core = cluster[1]
    target = members_of([1, 2, 3], [4, 5])
    for node in (4, 5):
        cluster.add(node)
    core.as_leader.append_members(0, target)
    cluster.turn(1)
    cluster.settle()
    request = cluster.administer(1, ReplaceMembers((3, 4, 5)))
    return cluster, request


def test_6_configuration_is_used_as_soon_as_it_is_in_the_log() -> None:
    cluster, _ = replacement_in_progress()
    assert cluster[1].members.joint, "the leader uses it before any follower has it"
    for packet in [packet for packet in cluster.network if packet.receiver == 3]:
        cluster.deliver(packet)
    assert cluster[3].members.joint
    assert cluster[3].log.commit < cluster[3].log.last
    cluster.check()


def test_6_while_joint_nothing_is_committed_without_both_majorities() -> None:
    cluster, request = replacement_in_progress()
    cluster.partition([1, 2, 3], [4, 5])
    cluster.settle()
    joint_at = cluster[1].log.last
    assert cluster[1].log.commit == joint_at - 1, "a majority of the old voters alone"
    cluster.heal()
    cluster.run(1_000 * MS, lambda: isinstance(cluster.outcome(1, request), Done))
    assert isinstance(cluster.outcome(1, request), Done)
    cluster.check()


def test_6_leader_leaves_the_joint_configuration_by_itself() -> None:
    cluster, request = replacement_in_progress()
    cluster.settle()
    assert isinstance(cluster.outcome(1, request), Done)
    for node in (3, 4, 5):
        assert cluster[node].members.voters == (3, 4, 5)
        assert not cluster[node].members.joint
    cluster.check()


def test_6_leader_outside_the_new_configuration_steps_down_when_it_is_committed() -> None:
    cluster, _ = replacement_in_progress()
    cluster.settle()
    assert cluster[1].elections.role is FOLLOWER
    assert cluster.run_until_leader(2_000 * MS)
    assert cluster.leader() in {3, 4, 5}
    cluster.check()


def test_6_new_servers_catch_up_before_they_vote() -> None:
    cluster, _ = replacement_in_progress()
    assert cluster.nodes[4].disk.state.index == cluster[1].log.commit
    cluster.settle()
    cluster.check()


def test_6_removed_servers_do_not_disrupt_the_group() -> None:
    cluster = cluster_with_leader()
    cluster.cut = {(1, 3), (2, 3)}  # Node 3 never learns that it was removed.
    cluster.administer(1, RemoveMember(3))
    cluster.settle()
    term = cluster[1].elections.term
    cluster.run(20_000 * MS)
    assert cluster.leader() == 1
    assert cluster[1].elections.term == term
    cluster.check()


# -- 7: log compaction


def test_7_follower_behind_compacted_log_receives_snapshot() -> None:
    options = RaftOptions(keep_log_bytes=1, max_log_bytes=1)
    cluster = cluster_with_leader(3, options)
    cluster.partition([1, 2], [3])
    for position in range(10):
        cluster.propose(1, f"{position}".encode())
        cluster.settle()
    cluster.flush(1)
    assert cluster[1].log.base > cluster[3].log.last
    cluster.heal()
    cluster.run(1_500 * MS)
    assert cluster.nodes[3].disk.state.commands == cluster.nodes[1].disk.state.commands
    assert cluster[3].log.base >= cluster[1].log.base
    cluster.check()


def test_7_snapshot_discards_conflicting_log_and_keeps_matching_suffix() -> None:
    for terms, kept in (([1, 1, 1, 1], [1]), ([1, 1, 2, 2], [])):
        cluster = with_logs({1: [], 2: terms, 3: []}, 2)
        state = b"\x91\xc4\x01x"
        cluster.receive(2, 1, InstallSnapshot(3, 3, 1, b"", b"", b"", state))
        cluster.serve_snapshots(2)
        assert (cluster[2].log.base, terms_of(cluster, 2)) == (3, kept)
        cluster.sync(2)
        cluster.crash(2)
        cluster.restart(2)
        assert (cluster[2].log.base, terms_of(cluster, 2)) == (3, kept)
        cluster.check()


def test_7_snapshot_of_committed_entries_is_ignored() -> None:
    cluster = cluster_with_leader()
    cluster.propose(1, b"a")
    cluster.settle()
    cluster.receive(2, 1, InstallSnapshot(1, 1, 1, b"", b"", b"", b"\x90"))
    assert not cluster.nodes[2].installs
    assert cluster.log(2) == cluster.log(1)
    cluster.check()


def test_7_servers_compact_independently() -> None:
    options = RaftOptions(keep_log_bytes=1, max_log_bytes=1)
    cluster = cluster_with_leader(3, options)
    for position in range(10):
        cluster.propose(1, f"{position}".encode())
    cluster.settle()
    cluster.flush(3)
    assert cluster[3].log.base > 0
    assert cluster[1].log.base == cluster[2].log.base == 0
    cluster.check()


# -- 8: client interaction


def test_8_leader_begins_its_term_with_an_empty_entry() -> None:
    cluster = cluster_with_leader()
    assert cluster.committed[1] == (1, int(EntryKind.NOOP), b"")
    cluster.check()


def test_8_no_read_before_an_entry_of_the_term_is_committed() -> None:
    cluster = with_logs({1: [1, 1], 2: [1, 1], 3: [1]}, 1, options=PLAIN)
    cluster.campaign(1)
    cluster.sync(1)
    cluster.receive(1, 2, VoteReply(2, True))
    request = cluster.read(1)
    cluster.receive(1, 2, HeartbeatReply(2, 0, 0))
    assert cluster.outcome(1, request) is None
    cluster.settle()
    assert cluster.outcome(1, request) == ReadAt(3)
    cluster.check()


def test_8_deposed_leader_serves_no_read() -> None:
    cluster = cluster_with_leader()
    cluster.partition([1], [2, 3])
    cluster.elect(2)
    cluster.propose(2, b"new")
    cluster.settle()
    request = cluster.read(1)
    cluster.run(300 * MS)
    assert not isinstance(cluster.outcome(1, request), ReadAt)
    cluster.run(2_000 * MS)
    assert isinstance(cluster.outcome(1, request), Refused)
    cluster.check()


def test_8_restarted_replica_commits_nothing_until_new_leader_does() -> None:
    cluster = Cluster(3, started=False)
    for number in (1, 2, 3):
        cluster.add(number, records=records_of(2, [1, 1, 2]))
        assert cluster[number].log.commit == 0
    cluster.elect(1)
    assert cluster[1].log.commit == 4
    cluster.check()
