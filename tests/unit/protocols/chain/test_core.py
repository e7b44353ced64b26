"""The chain replication core, one rule per test."""

from typing import Any

import msgspec
import pytest
from tests.support.protocols.cluster import MS, SECOND, Faults
from tests.unit.protocols.chain.fault_run import Chain

from comity.protocols.chain import ChainOptions
from comity.protocols.chain.messages import (
    Append,
    AppendReply,
    Heartbeat,
    InstallSnapshot,
    ReadIndex,
    ReadIndexReply,
    SnapshotReply,
)
from comity.replica import (
    REASON_NO_LEADER,
    REASON_NOT_LEADER,
    REASON_OVERLOADED,
    Accepted,
    Contradiction,
    ReadAt,
    Refused,
    View,
)
from comity.replica.logged import Entry

CONFIRM = ChainOptions(reads="confirm")


def idle_chain(nodes: int = 3, options: ChainOptions | None = None, view: View | None = None) -> Chain:
    """Return an idle chain 1, 2, ... with one entry committed after the no-op."""
    cluster = Chain(1, nodes, options, view)
    cluster.propose(1, b"a=1")
    cluster.run(SECOND)
    return cluster


def remove_from_view(cluster: Chain, number: int, notify: bool = True) -> View:
    """Issue the next view without this node. The node itself receives the view only if `notify` is set."""
    old = cluster.latest
    nodes = tuple(node for node in old.nodes if node != number)
    joining = tuple(node for node in old.joining if node != number)
    cluster.latest = View(old.epoch + 1, nodes, joining)
    for node in sorted(cluster.nodes):
        if (notify or node != number) and cluster.nodes[node].alive:
            cluster.deliver_view(node, cluster.latest)
    return cluster.latest


def numbers_in(message: Any) -> list[str]:
    return [name for name in message.__struct_fields__ if type(getattr(message, name)) is int]


def commits(cluster: Chain) -> list[int]:
    return [cluster[number].log.commit for number in sorted(cluster.nodes)]


# -- malformed messages


@pytest.mark.slow
@pytest.mark.parametrize(
    "message",
    [
        Append(1, 2, 1, 2, []),
        AppendReply(1, 2, 2),
        AppendReply(1, 0, 0, 2, 1, 1),
        Heartbeat(1, 1, 2, 2, (), []),
        ReadIndex(1, 1),
        ReadIndexReply(1, 1, 2),
        InstallSnapshot(1, 2, 1, b"", b"", b"next", b""),
        SnapshotReply(1, 2, b""),
    ],
    ids=lambda message: type(message).__name__,
)
def test_huge_field_value_neither_blocks_commits_nor_commits_without_tail(message: Any) -> None:
    for name in numbers_in(message):
        for sender, receiver in ((1, 2), (3, 2), (2, 1), (2, 3)):
            cluster = idle_chain()
            cluster.receive(receiver, sender, msgspec.structs.replace(message, **{name: (1 << 63) - 1}))
            cluster.run(SECOND)
            cluster.isolate(3)
            cluster.propose(1, b"a=2")
            cluster.run(SECOND)
            assert commits(cluster) == [2, 2, 2], (name, sender)
            cluster.cut = set()
            cluster.run(SECOND)
            assert commits(cluster) == [3, 3, 3], (name, sender)


# -- writes


def test_write_commits_once_durable_on_every_node() -> None:
    cluster = idle_chain()
    assert commits(cluster) == [2, 2, 2]
    cluster.isolate(3)
    outcome = cluster.propose(1, b"a=2")
    cluster.run(500 * MS)
    assert outcome == [Accepted(3)]
    assert (cluster[2].log.durable, commits(cluster)) == (3, [2, 2, 2])
    cluster.cut = set()
    cluster.run(SECOND)
    assert commits(cluster) == [3, 3, 3]


def test_non_head_rejects_proposal_with_head_hint() -> None:
    cluster = idle_chain()
    for number in (2, 3):
        (outcome,) = cluster.propose(number, b"a=2")
        assert isinstance(outcome, Refused)
        assert (outcome.reason, outcome.leader) == (REASON_NOT_LEADER, 1)
    assert [cluster[number].leader for number in (1, 2, 3)] == [1, 1, 1]


def test_entry_is_forwarded_only_once_durable() -> None:
    cluster = idle_chain()
    sent = cluster.messages["Append"]
    cluster.propose(1, b"a=2")
    assert cluster[1].log.last == 3
    assert cluster.messages["Append"] == sent
    cluster.run(2 * MS + 1)
    assert cluster.messages["Append"] > sent


def test_log_is_always_prefix_of_predecessor_log() -> None:
    cluster = Chain(3)
    for value in range(200):
        cluster.propose(1, b"a=%d" % value)
        cluster.run(300_000)
        ends = [cluster[number].log.durable for number in (1, 2, 3)]
        assert ends == sorted(ends, reverse=True)
        assert cluster[3].log.commit <= ends[2]
    cluster.run(SECOND)
    assert commits(cluster) == [201, 201, 201]


def test_single_node_chain_commits_durable_entries() -> None:
    cluster = idle_chain(1)
    assert (commits(cluster), cluster[1].status()["role"]) == ([2], "alone")
    assert cluster.ask(1) == [ReadAt(2)]


def test_head_rejects_proposals_above_uncommitted_limit() -> None:
    cluster = idle_chain(options=ChainOptions(max_uncommitted_bytes=300))
    cluster.isolate(1)
    outcomes = [cluster.propose(1, b"a=%d" % value)[0] for value in range(2, 12)]
    assert isinstance(outcomes[0], Accepted)
    assert isinstance(outcomes[-1], Refused)
    assert outcomes[-1].reason == REASON_OVERLOADED


def test_inflight_bytes_to_successor_are_bounded() -> None:
    cluster = idle_chain(options=ChainOptions(max_append_bytes=100, max_inflight_bytes=300))
    cluster.cut = {(2, 1)}
    for value in range(2, 40):
        cluster.propose(1, b"a=%d" % value)
    cluster.run(50 * MS)
    peer = cluster[1].followers.progress[2]
    assert 0 < peer.inflight_bytes <= 300 + 100
    cluster.cut = set()
    cluster.run(2 * SECOND)
    assert commits(cluster) == [40, 40, 40]


def test_lost_appends_are_retransmitted() -> None:
    cluster = idle_chain()
    cluster.faults = Faults(loss=0.4)
    for value in range(2, 30):
        cluster.propose(1, b"a=%d" % value)
        cluster.run(10 * MS)
    cluster.faults = Chain.faults
    cluster.run(SECOND)
    assert commits(cluster) == [30, 30, 30]


# -- failures


def test_new_head_appends_no_op_after_head_failure() -> None:
    cluster = idle_chain()
    cluster.crash(1)
    remove_from_view(cluster, 1)
    cluster.run(2 * SECOND)
    assert (cluster[2].leader, cluster[2].log.last_term, cluster[2].log.last) == (2, 2, 3)
    assert cluster[2].log.entry(3).kind == 1
    assert isinstance(cluster.propose(2, b"a=2")[0], Accepted)
    cluster.run(SECOND)
    assert cluster[3].log.commit == cluster[2].log.commit == 4


def test_predecessor_catches_up_new_successor_after_middle_failure() -> None:
    cluster = idle_chain()
    cluster.cut = {(2, 3)}
    cluster.propose(1, b"a=2")
    cluster.run(200 * MS)
    assert [cluster[number].log.last for number in (1, 2, 3)] == [3, 3, 2]
    cluster.crash(2)
    remove_from_view(cluster, 2)
    cluster.run(2 * SECOND)
    assert cluster[1].log.commit == cluster[3].log.commit == 4
    assert cluster.nodes[3].disk.state.values == {b"a": 2}


def test_predecessor_commits_its_log_after_tail_failure() -> None:
    cluster = idle_chain()
    cluster.isolate(3)
    cluster.propose(1, b"a=2")
    cluster.run(200 * MS)
    remove_from_view(cluster, 3, notify=False)
    cluster.run(2 * SECOND)
    assert commits(cluster) == [4, 4, 2]
    assert cluster[2].status()["role"] == "tail"


def test_head_resumes_after_restart_in_same_epoch() -> None:
    cluster = idle_chain()
    cluster.propose(1, b"a=2")  # Not durable yet, so no other node has seen it.
    cluster.crash(1)
    cluster.restart(1)
    cluster.run(SECOND)
    assert isinstance(cluster.propose(1, b"a=3")[0], Accepted)
    cluster.run(SECOND)
    assert commits(cluster) == [3, 3, 3]
    assert cluster.nodes[3].disk.state.values == {b"a": 3}


def test_rejoining_node_truncates_uncommitted_entries() -> None:
    cluster = idle_chain()
    cluster.isolate(1)
    for value in (7, 8, 9):
        cluster.propose(1, b"a=%d" % value)
    cluster.run(100 * MS)
    remove_from_view(cluster, 1, notify=False)
    cluster.run(2 * SECOND)
    cluster.propose(2, b"b=2")
    cluster.cut = set()
    cluster.issue_view(View(3, (2, 3), (1,)))
    cluster.run(SECOND)
    assert cluster[3].caught_up == (1,)
    assert cluster[1].log.last == cluster[3].log.last == cluster[1].log.commit
    assert cluster.nodes[1].disk.state.values == {b"a": 1, b"b": 2}


def test_removed_node_rejects_reads_and_writes() -> None:
    cluster = idle_chain()
    remove_from_view(cluster, 3)
    (read,) = cluster.ask(3)
    assert isinstance(read, Refused)
    assert read.reason == REASON_NO_LEADER
    (proposal,) = cluster.propose(3, b"a=2")
    assert isinstance(proposal, Refused)
    assert proposal.leader == 1
    assert cluster[3].status()["role"] == "out"


# -- epochs


def test_messages_of_other_epochs_are_dropped() -> None:
    cluster = idle_chain()
    remove_from_view(cluster, 3)
    cluster.run(2 * SECOND)
    before = cluster[2].status()
    for epoch, reason in ((1, "of an older epoch"), (3, "of a newer epoch")):
        for message in (
            Append(epoch, 3, 2, 3, [Entry(epoch, 0, b"x")]),
            AppendReply(epoch, 9, 9),
            Heartbeat(epoch, 1, 9, 9, (), []),
            ReadIndex(epoch, 1),
            ReadIndexReply(epoch, 1, 1),
            InstallSnapshot(epoch, 9, 1, b"", b"", b"", b""),
            SnapshotReply(epoch, 9, b""),
        ):
            cluster.receive(2, 1, message)
        assert cluster[2].dropped[reason] == 7
    after = cluster[2].status()
    assert {**after, "dropped": None} == {**before, "dropped": None}


def test_older_views_are_ignored_and_views_may_be_skipped() -> None:
    cluster = idle_chain()
    cluster.deliver_view(1, View(5, (1, 2)))
    cluster[1].view(0, View(4, (2, 3)))
    assert cluster[1].chain.view == View(5, (1, 2))
    cluster[1].view(0, View(6, (1, 1)))
    assert cluster[1].chain.view == View(5, (1, 2)), "a view that lists a node twice is ignored"


def test_no_message_is_sent_until_new_epoch_is_durable() -> None:
    cluster = idle_chain()
    node = cluster.nodes[2]
    sent = dict(cluster.messages)
    cluster.deliver_view(2, View(2, (1, 2)))
    now_ns = cluster.clock(node)
    cluster.notify(node, node.incarnation, lambda core, _: core.wake(now_ns))
    assert cluster.messages == sent
    assert node.gated
    cluster.run(3 * MS)
    assert cluster.messages != sent


def test_epoch_and_counted_joiners_survive_crash() -> None:
    cluster = idle_chain(4, view=View(1, (1, 2, 3), (4,)))
    cluster.run(SECOND)
    assert cluster[3].caught_up == (4,)
    cluster.crash(3)
    cluster.nodes[3].view = View(0, ())
    cluster.restart(3)
    assert cluster[3].chain.view == View(1, (1, 2, 3), (4,))
    assert (cluster[3].chain.required_joiners, cluster[3].caught_up) == ((4,), (4,))


# -- joining


def test_joining_node_counts_for_commits_once_reported_caught_up() -> None:
    cluster = idle_chain(3, view=View(1, (1, 2), (3,)))
    assert (cluster[2].caught_up, cluster[3].log.commit) == ((3,), 2)
    cluster.crash(3)
    cluster.propose(1, b"a=2")
    cluster.run(SECOND)
    assert (cluster[1].log.commit, cluster[2].log.commit, cluster[2].caught_up) == (2, 2, (3,))
    cluster.restart(3)
    cluster.run(SECOND)
    assert cluster[1].log.commit == 3


def test_node_far_behind_gets_a_snapshot_and_then_becomes_the_tail() -> None:
    options = ChainOptions(keep_log_bytes=1, max_log_bytes=100)
    cluster = idle_chain(3, options, View(1, (1, 2)))
    for value in range(2, 30):
        cluster.propose(1, b"k%d=%d" % (value, value))
    cluster.run(SECOND)
    cluster.flush(2)
    cluster.run(10 * MS)
    assert (cluster[2].log.base, cluster[2].log.commit) == (29, 30)
    assert cluster[2].compaction_index() == 29
    cluster.issue_view(View(2, (1, 2), (3,)))
    cluster.run(3 * SECOND)
    assert cluster.messages["InstallSnapshot"] > 3
    assert cluster[2].caught_up == (3,)
    cluster.issue_view(View(3, (1, 2, 3)))
    cluster.run(2 * SECOND)
    assert cluster[3].status()["role"] == "tail"
    assert cluster.nodes[3].disk.state == cluster.nodes[1].disk.state
    assert cluster[3].position == (3, 32)


def test_snapshot_transfer_completes_despite_lost_chunks() -> None:
    options = ChainOptions(keep_log_bytes=1, max_log_bytes=100)
    cluster = idle_chain(3, options, View(1, (1, 2)))
    for value in range(2, 60):
        cluster.propose(1, b"k%d=%d" % (value, value))
    cluster.run(SECOND)
    cluster.flush(2)
    cluster.faults = Faults(loss=0.1)
    cluster.issue_view(View(2, (1, 2), (3,)))
    cluster.run(20 * SECOND, lambda: bool(cluster[2].caught_up))
    assert cluster[2].caught_up == (3,)


def test_members_lists_chain_as_voters_and_joiners_as_learners() -> None:
    cluster = idle_chain(3, view=View(1, (2, 1), (3,)))
    members = cluster[1].members
    assert (members.voters, members.learners) == ((1, 2), (3,))


# -- reads


def test_clean_read_is_answered_at_once_by_any_replica() -> None:
    cluster = idle_chain()
    sent = dict(cluster.messages)
    for number in (1, 2, 3):
        assert cluster.ask(number) == [ReadAt(2)]
        assert cluster[number].status()["reads_clean"] == 1
    assert cluster.messages == sent


def test_lost_read_query_is_retried_before_next_heartbeat() -> None:
    rare = ChainOptions(
        reads="confirm", heartbeat_ns=SECOND, lease_ns=3 * SECOND, silent_ns=2 * SECOND, retry_ns=100 * MS
    )
    cluster = idle_chain(options=rare)
    cluster.run(100 * MS)
    node = cluster.nodes[1]
    outcomes: list[Any] = []
    node.waiting[901] = outcomes.append
    cluster.cut = {(1, 2), (1, 3)}
    cluster.notify(node, node.incarnation, lambda core, now_ns: core.read(now_ns, 901))
    cluster.run(20 * MS)
    cluster[1].check()
    cluster.cut = set()
    cluster.run(200 * MS)
    assert outcomes == [ReadAt(2)]


def test_dirty_reads_of_one_turn_share_one_tail_query() -> None:
    cluster = idle_chain()
    cluster.cut = {(3, 2)}
    cluster.propose(1, b"a=2")
    cluster.run(20 * MS)
    assert cluster[3].log.commit == 3
    assert cluster[1].log.commit == 2
    node = cluster.nodes[1]
    outcomes: list[Any] = []

    def three(core: Any, now_ns: int) -> None:
        for request in (901, 902, 903):
            node.waiting[request] = outcomes.append
            core.read(now_ns, request)

    cluster.notify(node, node.incarnation, three)
    assert outcomes == []
    asked = cluster.messages.get("ReadIndex", 0)
    cluster.run(10 * MS)
    assert outcomes == [ReadAt(3)] * 3
    assert asked == cluster.messages["ReadIndex"] == 1
    assert (cluster[1].reads.dirty_read_count, cluster[1].reads.clean_read_count) == (3, 0)
    assert cluster[1].log.commit == 3, "the answer is a commit notice too"


def test_removed_replica_serves_reads_only_until_lease_expires() -> None:
    cluster = idle_chain()
    cluster.isolate(3)
    remove_from_view(cluster, 3, notify=False)
    assert cluster.ask(3) == [ReadAt(2)]
    cluster.run(ChainOptions().lease_ns)
    late = cluster.ask(3)
    cluster.run(2 * SECOND)
    assert isinstance(late[0], Refused)


def test_new_view_commits_only_after_lease_of_removed_node_expires() -> None:
    cluster = idle_chain()
    cluster.isolate(3)
    remove_from_view(cluster, 3, notify=False)
    cluster.propose(1, b"a=2")
    while cluster[2].log.commit == 2:
        cluster.run(MS)
    fence_ns = cluster[2].leases.fence_ns
    assert cluster.clock(cluster.nodes[2]) >= fence_ns
    assert fence_ns == cluster[2].leases.grants_given_ns[3] + ChainOptions(reads="lease").lease_wait_ns


def test_removing_long_dead_node_needs_no_lease_wait() -> None:
    cluster = idle_chain()
    cluster.crash(3)
    cluster.run(SECOND)
    remove_from_view(cluster, 3)
    cluster.propose(1, b"a=2")
    cluster.run(30 * MS)
    assert cluster[1].log.commit == 4


def test_restarted_node_waits_out_a_full_lease_period() -> None:
    cluster = idle_chain(2)
    cluster.crash(1)
    cluster.restart(1)
    assert (
        cluster[1].leases.fence_ns
        == cluster.clock(cluster.nodes[1]) + ChainOptions(reads="lease").lease_wait_ns
    )


def test_lease_requires_grant_from_every_other_node() -> None:
    cluster = idle_chain()
    assert cluster[1].leases.is_valid(cluster.clock(cluster.nodes[1]))
    cluster.cut = {(2, 3)}
    cluster.run(2 * SECOND)
    assert not cluster[3].leases.is_valid(cluster.clock(cluster.nodes[3]))
    assert not cluster[2].leases.is_valid(cluster.clock(cluster.nodes[2])), "its heartbeats are not echoed"
    assert cluster[1].leases.is_valid(cluster.clock(cluster.nodes[1]))


def test_read_without_lease_queries_every_other_node_once() -> None:
    cluster = idle_chain(options=CONFIRM)
    sent = dict(cluster.messages)
    outcome = cluster.ask(1)
    assert outcome == []
    cluster.run(10 * MS)
    assert outcome == [ReadAt(2)]
    assert cluster.messages["ReadIndex"] - sent.get("ReadIndex", 0) == 2
    cluster.isolate(1)
    late = cluster.ask(1)
    cluster.run(2 * SECOND)
    assert isinstance(late[0], Refused)


def test_removed_tail_without_lease_rejects_reads() -> None:
    cluster = idle_chain(options=CONFIRM)
    remove_from_view(cluster, 3, notify=False)
    stale = cluster.ask(3)
    cluster.run(2 * SECOND)
    assert isinstance(stale[0], Refused)


def test_pending_reads_are_retried_in_next_view() -> None:
    cluster = idle_chain(options=CONFIRM)
    cluster.crash(3)
    outcome = cluster.ask(1)
    cluster.run(300 * MS)
    assert outcome == []
    remove_from_view(cluster, 3)
    cluster.run(100 * MS)
    assert isinstance(outcome[0], ReadAt)
    assert outcome[0].index >= 2


def test_restarted_tail_serves_reads_at_its_earlier_commit_index() -> None:
    cluster = idle_chain(options=CONFIRM)
    for value in range(2, 10):
        cluster.propose(1, b"a=%d" % value)
    cluster.run(SECOND)
    cluster.crash(3)
    cluster.restart(3)
    assert cluster[3].commits.min_commit == 10
    assert cluster[3].log.commit in {0, 10}
    outcome = cluster.ask(1)
    cluster.run(SECOND)
    assert outcome == [ReadAt(10)]


# -- the contract


def test_illegal_messages_are_counted_and_dropped() -> None:
    cluster = idle_chain()
    legal = Append(1, 2, 1, 2, [])
    cases: list[tuple[int, int, Any, str]] = [
        (2, 3, legal, "not the predecessor"),
        (2, 9, legal, "not in the view"),
        (2, 1, "nonsense", "not a message of a chain"),
        (2, 1, Append(1, 2, 0, 2, []), "impossible previous entry"),
        (2, 1, Append(1, 2, 1, 2, [Entry(2, 0, b"")]), "impossible terms of entries"),
        (2, 1, AppendReply(1, 1, 1), "not a successor"),
        (2, 3, AppendReply(1, 99, 1), "beyond the log"),
        (2, 3, Heartbeat(1, 1, 1, 1, (7,), []), "counts who does not join"),
        (2, 3, InstallSnapshot(1, 9, 1, b"", b"", b"", b""), "not the predecessor"),
        (2, 1, InstallSnapshot(1, 9, 0, b"", b"", b"", b""), "impossible snapshot"),
        (2, 1, SnapshotReply(1, 9, b""), "not a successor"),
    ]
    for receiver, sender, message, reason in cases:
        before = cluster[receiver].dropped.get(reason, 0)
        cluster.receive(receiver, sender, message)
        assert cluster[receiver].dropped[reason] == before + 1, reason
    cluster.run(SECOND)
    assert commits(cluster) == [2, 2, 2]


def test_append_conflicting_with_committed_entry_raises_contradiction() -> None:
    cluster = idle_chain(view=View(3, (1, 2, 3)))
    with pytest.raises(Contradiction, match="is committed, but conflicts with"):
        cluster.receive(2, 1, Append(3, 2, 2, 2, []))


def test_replica_recovers_from_checkpoint_and_log_suffix() -> None:
    options = ChainOptions(keep_log_bytes=1, max_log_bytes=100)
    cluster = idle_chain(3, options, View(1, (1, 2), (3,)))
    cluster.run(SECOND)
    cluster.flush(2)
    cluster.run(10 * MS)
    node = cluster.nodes[2]
    base = cluster[2].compaction_index()
    assert base == 1
    kept = [record for record in node.disk.records if record.index > base]
    node.disk.records = [*cluster[2].checkpoint(), *kept]
    cluster.crash(2)
    cluster.restart(2)
    assert cluster[2].chain.view.epoch == 1
    assert cluster[2].chain.required_joiners == (3,)
    assert (cluster[2].log.base, cluster[2].log.commit) == (1, 2)
    cluster.run(SECOND)
    cluster.propose(1, b"a=2")
    cluster.run(SECOND)
    assert commits(cluster) == [3, 3, 3]


def test_idle_chain_sends_only_heartbeats() -> None:
    cluster = idle_chain()
    before = dict(cluster.messages)
    cluster.run(SECOND)
    grown = {name: count - before[name] for name, count in cluster.messages.items() if count != before[name]}
    assert list(grown) == ["Heartbeat"]
    assert 54 <= grown["Heartbeat"] <= 66
