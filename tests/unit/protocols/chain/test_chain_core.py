"""The chain replication core, one rule per test."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from tests.support.protocols.cluster import MS, SECOND, Faults
from tests.unit.protocols.chain.storm import Chain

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


def world_of(nodes: int = 3, options: ChainOptions | None = None, view: View | None = None) -> Chain:
    """Return an idle chain 1, 2, ... with one entry committed after the no-op."""
    world = Chain(1, nodes, options, view)
    world.propose(1, b"a=1")
    world.run(SECOND)
    return world


def leave_out(world: Chain, number: int, tell: bool = True) -> View:
    """Issue the next view without this node. The node itself receives the view only if `notify` is set."""
    old = world.latest
    nodes = tuple(node for node in old.nodes if node != number)
    joining = tuple(node for node in old.joining if node != number)
    world.latest = View(old.epoch + 1, nodes, joining)
    for node in sorted(world.nodes):
        if (tell or node != number) and world.nodes[node].alive:
            world.give_view(node, world.latest)
    return world.latest


def numbers_in(message: Any) -> list[str]:
    return [name for name in message.__struct_fields__ if type(getattr(message, name)) is int]


def commits(world: Chain) -> list[int]:
    return [world[number].log.commit for number in sorted(world.nodes)]


# -- malformed messages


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
            world = world_of()
            world.receive(receiver, sender, msgspec.structs.replace(message, **{name: (1 << 63) - 1}))
            world.run(SECOND)
            world.isolate(3)
            world.propose(1, b"a=2")
            world.run(SECOND)
            assert commits(world) == [2, 2, 2], (name, sender)
            world.cut = set()
            world.run(SECOND)
            assert commits(world) == [3, 3, 3], (name, sender)


# -- writes


def test_write_commits_once_durable_on_every_node() -> None:
    world = world_of()
    assert commits(world) == [2, 2, 2]
    world.isolate(3)
    outcome = world.propose(1, b"a=2")
    world.run(500 * MS)
    assert outcome == [Accepted(3)]
    assert (world[2].log.durable, commits(world)) == (3, [2, 2, 2])
    world.cut = set()
    world.run(SECOND)
    assert commits(world) == [3, 3, 3]


def test_non_head_rejects_proposal_with_head_hint() -> None:
    world = world_of()
    for number in (2, 3):
        (outcome,) = world.propose(number, b"a=2")
        assert isinstance(outcome, Refused)
        assert (outcome.reason, outcome.leader) == (REASON_NOT_LEADER, 1)
    assert [world[number].leader for number in (1, 2, 3)] == [1, 1, 1]


def test_entry_is_forwarded_only_once_durable() -> None:
    world = world_of()
    sent = world.messages["Append"]
    world.propose(1, b"a=2")
    assert world[1].log.last == 3
    assert world.messages["Append"] == sent
    world.run(2 * MS + 1)
    assert world.messages["Append"] > sent


def test_log_is_always_prefix_of_predecessor_log() -> None:
    world = Chain(3)
    for value in range(200):
        world.propose(1, b"a=%d" % value)
        world.run(300_000)
        ends = [world[number].log.durable for number in (1, 2, 3)]
        assert ends == sorted(ends, reverse=True)
        assert world[3].log.commit <= ends[2]
    world.run(SECOND)
    assert commits(world) == [201, 201, 201]


def test_single_node_chain_commits_durable_entries() -> None:
    world = world_of(1)
    assert (commits(world), world[1].status()["role"]) == ([2], "alone")
    assert world.ask(1) == [ReadAt(2)]


def test_head_rejects_proposals_above_uncommitted_limit() -> None:
    world = world_of(options=ChainOptions(max_uncommitted_bytes=300))
    world.isolate(1)
    outcomes = [world.propose(1, b"a=%d" % value)[0] for value in range(2, 12)]
    assert isinstance(outcomes[0], Accepted)
    assert isinstance(outcomes[-1], Refused)
    assert outcomes[-1].reason == REASON_OVERLOADED


def test_inflight_bytes_to_successor_are_bounded() -> None:
    world = world_of(options=ChainOptions(max_append_bytes=100, max_inflight_bytes=300))
    world.cut = {(2, 1)}
    for value in range(2, 40):
        world.propose(1, b"a=%d" % value)
    world.run(50 * MS)
    peer = world[1].followers.progress[2]
    assert 0 < peer.inflight_bytes <= 300 + 100
    world.cut = set()
    world.run(2 * SECOND)
    assert commits(world) == [40, 40, 40]


def test_lost_appends_are_retransmitted() -> None:
    world = world_of()
    world.faults = Faults(loss=0.4)
    for value in range(2, 30):
        world.propose(1, b"a=%d" % value)
        world.run(10 * MS)
    world.faults = Chain.faults
    world.run(SECOND)
    assert commits(world) == [30, 30, 30]


# -- failures


def test_new_head_appends_no_op_after_head_failure() -> None:
    world = world_of()
    world.crash(1)
    leave_out(world, 1)
    world.run(2 * SECOND)
    assert (world[2].leader, world[2].log.last_term, world[2].log.last) == (2, 2, 3)
    assert world[2].log.entry(3).kind == 1
    assert isinstance(world.propose(2, b"a=2")[0], Accepted)
    world.run(SECOND)
    assert world[3].log.commit == world[2].log.commit == 4


def test_predecessor_catches_up_new_successor_after_middle_failure() -> None:
    world = world_of()
    world.cut = {(2, 3)}
    world.propose(1, b"a=2")
    world.run(200 * MS)
    assert [world[number].log.last for number in (1, 2, 3)] == [3, 3, 2]
    world.crash(2)
    leave_out(world, 2)
    world.run(2 * SECOND)
    assert world[1].log.commit == world[3].log.commit == 4
    assert world.nodes[3].disk.state.values == {b"a": 2}


def test_predecessor_commits_its_log_after_tail_failure() -> None:
    world = world_of()
    world.isolate(3)
    world.propose(1, b"a=2")
    world.run(200 * MS)
    leave_out(world, 3, tell=False)
    world.run(2 * SECOND)
    assert commits(world) == [4, 4, 2]
    assert world[2].status()["role"] == "tail"


def test_head_resumes_after_restart_in_same_epoch() -> None:
    world = world_of()
    world.propose(1, b"a=2")  # Not durable yet, so no other node has seen it.
    world.crash(1)
    world.restart(1)
    world.run(SECOND)
    assert isinstance(world.propose(1, b"a=3")[0], Accepted)
    world.run(SECOND)
    assert commits(world) == [3, 3, 3]
    assert world.nodes[3].disk.state.values == {b"a": 3}


def test_rejoining_node_truncates_uncommitted_entries() -> None:
    world = world_of()
    world.isolate(1)
    for value in (7, 8, 9):
        world.propose(1, b"a=%d" % value)
    world.run(100 * MS)
    leave_out(world, 1, tell=False)
    world.run(2 * SECOND)
    world.propose(2, b"b=2")
    world.cut = set()
    world.give(View(3, (2, 3), (1,)))
    world.run(SECOND)
    assert world[3].caught_up == (1,)
    assert world[1].log.last == world[3].log.last == world[1].log.commit
    assert world.nodes[1].disk.state.values == {b"a": 1, b"b": 2}


def test_removed_node_rejects_reads_and_writes() -> None:
    world = world_of()
    leave_out(world, 3)
    (read,) = world.ask(3)
    assert isinstance(read, Refused)
    assert read.reason == REASON_NO_LEADER
    (proposal,) = world.propose(3, b"a=2")
    assert isinstance(proposal, Refused)
    assert proposal.leader == 1
    assert world[3].status()["role"] == "out"


# -- epochs


def test_messages_of_other_epochs_are_dropped() -> None:
    world = world_of()
    leave_out(world, 3)
    world.run(2 * SECOND)
    before = world[2].status()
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
            world.receive(2, 1, message)
        assert world[2].dropped[reason] == 7
    after = world[2].status()
    assert {**after, "dropped": None} == {**before, "dropped": None}


def test_older_views_are_ignored_and_views_may_be_skipped() -> None:
    world = world_of()
    world.give_view(1, View(5, (1, 2)))
    world[1].view(0, View(4, (2, 3)))
    assert world[1].chain.view == View(5, (1, 2))
    world[1].view(0, View(6, (1, 1)))
    assert world[1].chain.view == View(5, (1, 2)), "a node stands in it twice"


def test_no_message_is_sent_until_new_epoch_is_durable() -> None:
    world = world_of()
    node = world.nodes[2]
    sent = dict(world.messages)
    world.give_view(2, View(2, (1, 2)))
    now_ns = world.clock(node)
    world.tell(node, node.life, lambda core, _: core.wake(now_ns))
    assert world.messages == sent
    assert node.gated
    world.run(3 * MS)
    assert world.messages != sent


def test_epoch_and_counted_joiners_survive_crash() -> None:
    world = world_of(4, view=View(1, (1, 2, 3), (4,)))
    world.run(SECOND)
    assert world[3].caught_up == (4,)
    world.crash(3)
    world.nodes[3].view = View(0, ())
    world.restart(3)
    assert world[3].chain.view == View(1, (1, 2, 3), (4,))
    assert (world[3].chain.counted, world[3].caught_up) == ((4,), (4,))


# -- joining


def test_joining_node_counts_for_commits_once_reported_caught_up() -> None:
    world = world_of(3, view=View(1, (1, 2), (3,)))
    assert (world[2].caught_up, world[3].log.commit) == ((3,), 2)
    world.crash(3)
    world.propose(1, b"a=2")
    world.run(SECOND)
    assert (world[1].log.commit, world[2].log.commit, world[2].caught_up) == (2, 2, (3,))
    world.restart(3)
    world.run(SECOND)
    assert world[1].log.commit == 3


def test_a_node_far_behind_gets_a_snapshot_and_then_becomes_the_tail() -> None:
    options = ChainOptions(keep_log_bytes=1, max_log_bytes=100)
    world = world_of(3, options, View(1, (1, 2)))
    for value in range(2, 30):
        world.propose(1, b"k%d=%d" % (value, value))
    world.run(SECOND)
    world.flush(2)
    world.run(10 * MS)
    assert (world[2].log.base, world[2].log.commit) == (29, 30)
    assert world[2].compaction_index() == 29
    world.give(View(2, (1, 2), (3,)))
    world.run(3 * SECOND)
    assert world.messages["InstallSnapshot"] > 3
    assert world[2].caught_up == (3,)
    world.give(View(3, (1, 2, 3)))
    world.run(2 * SECOND)
    assert world[3].status()["role"] == "tail"
    assert world.nodes[3].disk.state == world.nodes[1].disk.state
    assert world[3].position == (3, 32)


def test_snapshot_transfer_completes_despite_lost_chunks() -> None:
    options = ChainOptions(keep_log_bytes=1, max_log_bytes=100)
    world = world_of(3, options, View(1, (1, 2)))
    for value in range(2, 60):
        world.propose(1, b"k%d=%d" % (value, value))
    world.run(SECOND)
    world.flush(2)
    world.faults = Faults(loss=0.1)
    world.give(View(2, (1, 2), (3,)))
    world.run(20 * SECOND, lambda: bool(world[2].caught_up))
    assert world[2].caught_up == (3,)


def test_members_lists_chain_as_voters_and_joiners_as_learners() -> None:
    world = world_of(3, view=View(1, (2, 1), (3,)))
    members = world[1].members
    assert (members.voters, members.learners) == ((1, 2), (3,))


# -- reads


def test_a_clean_read_is_answered_at_once_by_any_replica() -> None:
    world = world_of()
    sent = dict(world.messages)
    for number in (1, 2, 3):
        assert world.ask(number) == [ReadAt(2)]
        assert world[number].status()["reads_clean"] == 1
    assert world.messages == sent


def test_lost_read_query_is_retried_before_next_heartbeat() -> None:
    rare = ChainOptions(
        reads="confirm", heartbeat_ns=SECOND, lease_ns=3 * SECOND, silent_ns=2 * SECOND, retry_ns=100 * MS
    )
    world = world_of(options=rare)
    world.run(100 * MS)
    node = world.nodes[1]
    outcomes: list[Any] = []
    node.waiting[901] = outcomes.append
    world.cut = {(1, 2), (1, 3)}
    world.tell(node, node.life, lambda core, now_ns: core.read(now_ns, 901))
    world.run(20 * MS)
    world[1].check()
    world.cut = set()
    world.run(200 * MS)
    assert outcomes == [ReadAt(2)]


def test_dirty_reads_of_one_turn_share_one_tail_query() -> None:
    world = world_of()
    world.cut = {(3, 2)}
    world.propose(1, b"a=2")
    world.run(20 * MS)
    assert world[3].log.commit == 3
    assert world[1].log.commit == 2
    node = world.nodes[1]
    outcomes: list[Any] = []

    def three(core: Any, now_ns: int) -> None:
        for request in (901, 902, 903):
            node.waiting[request] = outcomes.append
            core.read(now_ns, request)

    world.tell(node, node.life, three)
    assert outcomes == []
    asked = world.messages.get("ReadIndex", 0)
    world.run(10 * MS)
    assert outcomes == [ReadAt(3)] * 3
    assert asked == world.messages["ReadIndex"] == 1
    assert (world[1].queries.dirty, world[1].queries.clean) == (3, 0)
    assert world[1].log.commit == 3, "the answer is a commit notice too"


def test_removed_replica_serves_reads_only_until_lease_expires() -> None:
    world = world_of()
    world.isolate(3)
    leave_out(world, 3, tell=False)
    assert world.ask(3) == [ReadAt(2)]
    world.run(ChainOptions().lease_ns)
    late = world.ask(3)
    world.run(2 * SECOND)
    assert isinstance(late[0], Refused)


def test_new_view_commits_only_after_lease_of_removed_node_expires() -> None:
    world = world_of()
    world.isolate(3)
    leave_out(world, 3, tell=False)
    world.propose(1, b"a=2")
    while world[2].log.commit == 2:
        world.run(MS)
    fence_ns = world[2].leases.fence_ns
    assert world.clock(world.nodes[2]) >= fence_ns
    assert fence_ns == world[2].leases.promised_ns[3] + ChainOptions().lease_wait_ns


def test_removing_long_dead_node_needs_no_lease_wait() -> None:
    world = world_of()
    world.crash(3)
    world.run(SECOND)
    leave_out(world, 3)
    world.propose(1, b"a=2")
    world.run(30 * MS)
    assert world[1].log.commit == 4


def test_restarted_node_waits_out_a_full_lease_period() -> None:
    world = world_of(2)
    world.crash(1)
    world.restart(1)
    assert world[1].leases.fence_ns == world.clock(world.nodes[1]) + ChainOptions().lease_wait_ns


def test_lease_requires_grant_from_every_other_node() -> None:
    world = world_of()
    assert world[1].leases.is_valid(world.clock(world.nodes[1]))
    world.cut = {(2, 3)}
    world.run(2 * SECOND)
    assert not world[3].leases.is_valid(world.clock(world.nodes[3]))
    assert not world[2].leases.is_valid(world.clock(world.nodes[2])), "its heartbeats are not echoed"
    assert world[1].leases.is_valid(world.clock(world.nodes[1]))


def test_read_without_lease_queries_every_other_node_once() -> None:
    world = world_of(options=CONFIRM)
    sent = dict(world.messages)
    outcome = world.ask(1)
    assert outcome == []
    world.run(10 * MS)
    assert outcome == [ReadAt(2)]
    assert world.messages["ReadIndex"] - sent.get("ReadIndex", 0) == 2
    world.isolate(1)
    late = world.ask(1)
    world.run(2 * SECOND)
    assert isinstance(late[0], Refused)


def test_removed_tail_without_lease_rejects_reads() -> None:
    world = world_of(options=CONFIRM)
    leave_out(world, 3, tell=False)
    stale = world.ask(3)
    world.run(2 * SECOND)
    assert isinstance(stale[0], Refused)


def test_pending_reads_are_retried_in_next_view() -> None:
    world = world_of(options=CONFIRM)
    world.crash(3)
    outcome = world.ask(1)
    world.run(300 * MS)
    assert outcome == []
    leave_out(world, 3)
    world.run(100 * MS)
    assert isinstance(outcome[0], ReadAt)
    assert outcome[0].index >= 2


def test_restarted_tail_serves_reads_at_its_earlier_commit_index() -> None:
    world = world_of(options=CONFIRM)
    for value in range(2, 10):
        world.propose(1, b"a=%d" % value)
    world.run(SECOND)
    world.crash(3)
    world.restart(3)
    assert world[3].min_commit == 10
    assert world[3].log.commit in {0, 10}
    outcome = world.ask(1)
    world.run(SECOND)
    assert outcome == [ReadAt(10)]


# -- the contract


def test_illegal_messages_are_counted_and_dropped() -> None:
    world = world_of()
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
        before = world[receiver].dropped.get(reason, 0)
        world.receive(receiver, sender, message)
        assert world[receiver].dropped[reason] == before + 1, reason
    world.run(SECOND)
    assert commits(world) == [2, 2, 2]


def test_append_conflicting_with_committed_entry_raises_contradiction() -> None:
    world = world_of(view=View(3, (1, 2, 3)))
    with pytest.raises(Contradiction, match="is committed, but conflicts with"):
        world.receive(2, 1, Append(3, 2, 2, 2, []))


def test_replica_recovers_from_checkpoint_and_log_suffix() -> None:
    options = ChainOptions(keep_log_bytes=1, max_log_bytes=100)
    world = world_of(3, options, View(1, (1, 2), (3,)))
    world.run(SECOND)
    world.flush(2)
    world.run(10 * MS)
    node = world.nodes[2]
    base = world[2].compaction_index()
    assert base == 1
    kept = [record for record in node.disk.records if record.index > base]
    node.disk.records = [*world[2].checkpoint(), *kept]
    world.crash(2)
    world.restart(2)
    assert world[2].chain.view.epoch == 1
    assert world[2].chain.counted == (3,)
    assert (world[2].log.base, world[2].log.commit) == (1, 2)
    world.run(SECOND)
    world.propose(1, b"a=2")
    world.run(SECOND)
    assert commits(world) == [3, 3, 3]


def test_idle_chain_sends_only_heartbeats() -> None:
    world = world_of()
    before = dict(world.messages)
    world.run(SECOND)
    grown = {name: count - before[name] for name, count in world.messages.items() if count != before[name]}
    assert list(grown) == ["Heartbeat"]
    assert 54 <= grown["Heartbeat"] <= 66
