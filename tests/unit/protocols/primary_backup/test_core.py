"""The primary-backup core, one rule per test: views, fencing, commits, reads, joining, loss and snapshots."""

from typing import Any

import msgspec
import pytest
from tests.support.protocols.cluster import MS
from tests.unit.protocols.primary_backup.cluster import Group

from comity.protocols.primary_backup import PrimaryBackupCore, PrimaryBackupOptions
from comity.protocols.primary_backup.messages import (
    CODEC,
    Append,
    AppendReply,
    Fenced,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Present,
    ReadIndex,
    ReadIndexReply,
    SnapshotReply,
)
from comity.protocols.primary_backup.records import (
    hard_state_record,
    recover,
    replaced_record,
    replacing_record,
)
from comity.protocols.primary_backup.terms import MAX_EPOCH, epoch_of, make_term, start_count_of
from comity.protocols.primary_backup.view_state import BACKUP, JOINING, OUTSIDE, PRIMARY
from comity.replica import (
    NEVER,
    REASON_NO_LEADER,
    REASON_NOT_LEADER,
    REASON_OVERLOADED,
    Contradiction,
    ReadAt,
    Record,
    Recovered,
    Refused,
    UnusableRecord,
    View,
)
from comity.replica.logged import Entry, base_record, entry_record

ONE = make_term(1, 1)


def idle_group(**options: Any) -> Group:
    """Return an idle group with three members and one spare node."""
    view = options.pop("view", View(1, (1, 2, 3)))
    alone = options.pop("alone", 0)
    group = Group(1, 4, PrimaryBackupOptions(**options), view)
    if alone:
        group.isolate(alone)
    group.run(20 * MS)
    return group


def write_commits(group: Group, number: int, wait_ns: int = 50 * MS) -> bool:
    """Write through this node and return whether the write is acknowledged within `wait_ns`."""
    value = group.write(number, b"a")
    return group.run(wait_ns, lambda: value in group.acknowledged)


def outcome_of(group: Group, number: int, payload: bytes = b"a=1") -> Any:
    """Propose a command and return the immediate outcome."""
    core = group[number]
    core.propose(group.clock(group.nodes[number]), 10_000, payload)
    replies = [reply.outcome for reply in core.effects.reply if reply.request == 10_000]
    core.effects.reply = []
    return replies[0]


# -- views and roles


def test_view_assigns_primary_backup_and_outside_roles() -> None:
    group = idle_group()
    assert [group[number].view_state.role for number in group.nodes] == [PRIMARY, BACKUP, BACKUP, OUTSIDE]
    assert group[2].leader == 1
    assert group[2].members.voters == (1, 2, 3)
    assert outcome_of(group, 2) == Refused(REASON_NOT_LEADER, "not the primary", 1)
    request = group.read(4, b"a")
    assert request not in group.nodes[4].waiting, "refused at once"
    assert group[4].deadline_ns == NEVER, "a non-member has no timer"


def test_older_views_are_ignored_and_views_may_be_skipped() -> None:
    group = idle_group()
    group.deliver_view(2, View(7, (2, 3)))
    assert (group[2].view_state.role, group[2].view_state.view.epoch) == (PRIMARY, 7)
    group.deliver_view(2, View(6, (3, 2)))
    assert group[2].view_state.role is PRIMARY


def test_no_message_is_sent_until_view_is_durable() -> None:
    core = PrimaryBackupCore(idle_group().nodes[1].core.context, PrimaryBackupOptions(), Recovered())
    core.start(0)
    effects = core.take(0)
    assert effects.send == []
    assert {type(send.message) for send in effects.send_durable} == {Heartbeat, Append}
    core.persisted(0, len(effects.write))
    core.wake(core.deadline_ns)
    assert core.take(0).send


def test_primary_restarted_in_same_epoch_starts_new_term() -> None:
    group = idle_group()
    group.crash(1)
    group.restart(1)
    assert (epoch_of(group[1].view_state.term), start_count_of(group[1].view_state.term)) == (1, 2)
    assert write_commits(group, 1)
    early = Append(ONE, 1, ONE, 0, [Entry(ONE, 0, b"a=9")])
    group.receive(2, 1, early)
    assert group[2].dropped["an earlier start of the primary"] == 1


# -- fencing


def test_append_from_older_epoch_is_fenced() -> None:
    group = idle_group()
    group.deliver_view(2, View(2, (2, 3)))
    group.receive(2, 1, Append(ONE, 1, ONE, 1, [Entry(ONE, 0, b"a=9")]))
    group.run(5 * MS)
    answers = [CODEC.decode(data) for _, sender, peer, data in group.trace if (sender, peer) == (2, 1)]
    assert Fenced(group[2].view_state.term) in answers
    assert group[2].log.last == 2, "its own first entry, and nothing of the old primary"


def test_fenced_primary_serves_nothing_until_next_view() -> None:
    group = idle_group()
    group.deliver_view(2, View(3, (2, 3)))
    group.run(5_000 * MS)
    assert group[1].leader == 0
    assert outcome_of(group, 1).reason == REASON_NO_LEADER
    group.deliver_view(1, View(4, (1,)))
    assert (group[1].view_state.role, group[1].leader) == (PRIMARY, 1)


NUMBERS: tuple[Any, ...] = (
    Append(ONE, 1, ONE, 1, []),
    AppendReply(ONE, 1),
    AppendReply(ONE, 0, 1, 1, 1),
    Heartbeat(ONE, 1, 1),
    HeartbeatReply(ONE, 1, 1),
    Present(ONE, 1, ONE),
    Fenced(ONE),
    InstallSnapshot(ONE, 1, ONE, b"", b"", b"next", b""),
    SnapshotReply(ONE, 1, b""),
    ReadIndex(ONE, 1),
    ReadIndexReply(ONE, 1, 1),
)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("message", NUMBERS, ids=lambda message: type(message).__name__)
def test_huge_field_value_from_backup_does_not_block_commits(message: Any) -> None:
    numbers = [name for name in message.__struct_fields__ if type(getattr(message, name)) is int]
    for name in numbers:
        for number in (make_term(2, 1), make_term(MAX_EPOCH, 1), (1 << 63) - 1):
            group = idle_group()
            forged = msgspec.structs.replace(message, **{name: number})
            for receiver in (1, 2):
                group.receive(receiver, 3, forged)
            group.run(1_500 * MS)
            assert write_commits(group, 1), forged


@pytest.mark.parametrize("epoch", [2, MAX_EPOCH])
def test_bogus_later_epoch_pauses_primary_only_briefly(epoch: int) -> None:
    group = idle_group()
    group.receive(1, 4, Fenced(make_term(epoch, 1)))
    assert group[1].leader == 1, "a non-member cannot fence the primary"
    group.receive(1, 2, Fenced(make_term(epoch, 1)))
    assert group[1].leader == 0
    group.run(group.options.silent_ns + 2 * group.options.heartbeat_ns)
    assert group[1].leader == 1
    assert write_commits(group, 1)


# -- commitment


def test_sync_mode_commits_only_once_durable_on_every_member() -> None:
    group = idle_group()
    assert write_commits(group, 1)
    group.isolate(3)
    assert not write_commits(group, 1, 300 * MS), "one backup lacks it"
    group.cut.clear()
    group.run(500 * MS)
    assert group[1].log.commit == group[2].log.commit == group[3].log.commit == group[1].log.last


def test_backup_is_promoted_with_everything_that_was_committed() -> None:
    group = idle_group()
    for _ in range(5):
        assert write_commits(group, 1)
    group.isolate(1)
    group.change((3, 2))
    group.run(100 * MS)
    assert write_commits(group, 3)
    assert group.nodes[3].disk.state.commands == group.acknowledged


def test_old_primary_truncates_uncommitted_suffix_on_rejoining() -> None:
    group = idle_group()
    group.isolate(1)
    assert not write_commits(group, 1)
    group.change((2, 3), (1,))
    group.run(100 * MS)
    assert write_commits(group, 2)
    group.cut.clear()
    group.run(500 * MS)
    assert group[1].view_state.role is JOINING
    assert group.nodes[1].disk.state.commands == group.nodes[2].disk.state.commands


def test_sync_replica_raises_instead_of_dropping_committed_entries() -> None:
    group = idle_group()
    assert write_commits(group, 1)
    group.run(200 * MS)
    group.deliver_view(2, View(2, (4, 2)))  # 4 was never a member
    group.after(MS, lambda: group.deliver_view(4, View(2, (4, 2))))
    with pytest.raises(Contradiction, match="the primary was neither a member nor caught up"):
        group.run(100 * MS)


# -- reads


def test_read_batch_is_confirmed_by_every_member_in_one_round() -> None:
    group = idle_group()
    assert write_commits(group, 1)
    group.run(50 * MS)
    rounds = group[1].primary.rounds.round
    answers: list[Any] = []

    def read_five(core: PrimaryBackupCore, now_ns: int) -> None:
        for request in range(20_000, 20_005):
            group.nodes[1].waiting[request] = answers.append
            core.read(now_ns, request)

    group.notify(group.nodes[1], 0, read_five)
    group.run(20 * MS)
    assert len(answers) == 5
    assert group[1].primary.rounds.round == rounds + 1
    group.isolate(3)
    request = group.read(1, b"a")
    group.run(300 * MS)
    assert request in group.nodes[1].waiting, "a member that is silent may have adopted a later view"


def test_backup_read_goes_through_primary_and_times_out() -> None:
    group = idle_group(read_expiry_ns=300 * MS)
    assert write_commits(group, 1)
    request = group.read(2, b"a")
    group.run(50 * MS)
    assert request not in group.nodes[2].waiting
    group.isolate(1)
    request = group.read(2, b"a")
    group.run(600 * MS)
    assert request not in group.nodes[2].waiting


def test_single_member_view_reads_without_heartbeat_round() -> None:
    group = idle_group(view=View(1, (1,)))
    rounds = group[1].primary.rounds.round
    request = group.read(1, b"a")
    assert request not in group.nodes[1].waiting
    assert group[1].primary.rounds.round == rounds


def test_lease_reads_need_no_round_until_lease_expires() -> None:
    group = idle_group(reads="lease", lease_ns=300 * MS)
    group.run(200 * MS)
    request = group.read(1, b"a")
    assert request not in group.nodes[1].waiting, "at once"
    group.isolate(3)
    group.run(400 * MS)
    request = group.read(1, b"a")
    group.run(50 * MS)
    assert request in group.nodes[1].waiting, "the lease of a silent member ran out"


def test_new_primary_commits_only_after_old_lease_expires() -> None:
    group = idle_group(reads="lease", lease_ns=400 * MS)
    group.run(200 * MS)
    group.isolate(1)
    group.change((2, 3), spread_ns=0)
    group.run(100 * MS)
    assert group[2].view_state.role is PRIMARY
    assert not write_commits(group, 2, 150 * MS)
    assert write_commits(group, 2, 400 * MS)


def test_lease_wait_survives_restart_and_skipped_view() -> None:
    group = idle_group(reads="lease", lease_ns=400 * MS)
    group.run(200 * MS)
    group.isolate(1)
    group.change((2, 1), spread_ns=0)
    group.run(20 * MS)
    group.change((2,), spread_ns=0)
    group.run(20 * MS)
    assert not write_commits(group, 2, 150 * MS)
    group.crash(2)
    group.restart(2)
    assert not write_commits(group, 2, 350 * MS), "after a restart it must wait out a full lease"
    assert write_commits(group, 2, 400 * MS)


# -- joining


def test_joining_node_counts_for_commits_once_caught_up() -> None:
    group = idle_group(view=View(1, (1, 2), (3,)), alone=3)
    for _ in range(5):
        assert write_commits(group, 1)
    assert group[1].caught_up == ()
    group.cut.clear()
    assert group.run(500 * MS, lambda: group[1].caught_up == (3,))
    assert group[3].log.last >= group[1].log.commit
    group.isolate(3)
    assert not write_commits(group, 1, 200 * MS), "the joining node now counts for commits"


def test_counted_joiner_survives_primary_crash() -> None:
    group = idle_group(view=View(1, (1,), (2,)))
    assert group.run(500 * MS, lambda: group[1].caught_up == (2,))
    group.isolate(2)
    group.crash(1)
    group.restart(1)
    assert not write_commits(group, 1, 200 * MS)
    group.change((2,))
    group.run(50 * MS)
    assert write_commits(group, 2)


def test_node_behind_compacted_log_catches_up_by_snapshot() -> None:
    group = idle_group(
        view=View(1, (1, 2), (4,)), alone=4, keep_log_bytes=1, max_log_bytes=1, silent_ns=200 * MS
    )
    for _ in range(12):
        assert write_commits(group, 1)
    group.flush(1)
    assert group[1].log.base > 5
    group.run(100 * MS)
    assert group[1].compaction_index() == group[1].log.base
    group.cut.clear()
    assert group.run(3000 * MS, lambda: group[1].caught_up == (4,))
    assert group.snapshots == 1
    assert group.nodes[4].disk.state.commands == group.nodes[1].disk.state.commands


# -- async


def test_async_mode_commits_alone_and_rejects_beyond_loss_bound() -> None:
    group = idle_group(mode="async", loss_entries=3)
    assert write_commits(group, 1)
    group.run(200 * MS)
    group.cut = {(1, 2), (1, 3)}
    for _ in range(3):
        assert write_commits(group, 1)
    assert group[1].status()["unreplicated_entries"] == 3
    refused = outcome_of(group, 1)
    assert refused.reason == REASON_OVERLOADED
    assert "the loss limit is 3 entries: wait" in refused.detail
    group.cut.clear()
    group.run(500 * MS)
    assert write_commits(group, 1)


def test_byte_loss_bound_counts_payloads_and_rejects_oversized_write() -> None:
    group = idle_group(mode="async", loss_bytes=10)
    group.run(200 * MS)
    assert outcome_of(group, 1, b"a=" + b"1" * 9).reason == REASON_OVERLOADED
    group.cut = {(1, 2), (1, 3)}
    assert write_commits(group, 1)
    assert group[1].status()["unreplicated_bytes"] == 3
    assert outcome_of(group, 1, b"a=123456").reason == REASON_OVERLOADED


def test_one_down_backup_stops_writes_only_if_every_backup_counts() -> None:
    for counts, accepts_writes in (("best", True), ("every", False)):
        group = idle_group(mode="async", loss_entries=2, loss_counts=counts)
        group.run(200 * MS)
        group.isolate(3)
        for _ in range(2):
            assert write_commits(group, 1)
        group.run(200 * MS)
        assert isinstance(outcome_of(group, 1), Refused) is not accepts_writes


def test_deposed_async_primary_replaces_its_divergent_state() -> None:
    group = idle_group(mode="async")
    assert write_commits(group, 1)
    group.run(200 * MS)
    group.isolate(1)
    for _ in range(4):
        assert write_commits(group, 1)
    alone = group.nodes[1].disk.state.commands[-4:]
    before = group[1].log.commit
    group.change((2, 3), (1,))
    group.run(100 * MS)
    for number in group.nodes:
        group.flush(number)
    group.cut.clear()
    group.run(200 * MS)
    request = group.read(1, b"a")
    group.run(2000 * MS)
    assert group.lowered == 1
    assert group[1].log.commit < before
    assert group.nodes[1].disk.state.commands == group.nodes[2].disk.state.commands
    assert not set(alone) & set(group.nodes[1].disk.state.commands)
    assert request not in group.nodes[1].waiting
    group.crash(1)
    group.restart(1)
    group.run(500 * MS)
    assert write_commits(group, 2)
    group.run(200 * MS)
    assert group.nodes[1].disk.state.commands == group.nodes[2].disk.state.commands


@pytest.mark.slow_after_first
@pytest.mark.parametrize("shared_writes", [2, 0])
def test_rollback_to_a_snapshot_from_before_the_divergence_survives_a_crash(shared_writes: int) -> None:
    group = idle_group(mode="async")
    assert write_commits(group, 1)
    group.run(200 * MS)
    group.flush(2)
    for _ in range(shared_writes):
        assert write_commits(group, 1)
    group.run(200 * MS)
    group.isolate(1)
    assert write_commits(group, 1)
    group.change((2, 3), (1,))
    group.run(100 * MS)
    group.cut.clear()
    group.run(2000 * MS)
    assert group.lowered == 1
    acknowledged = group[1].position
    group.crash(1)
    group.restart(1)
    assert group[1].position == acknowledged
    group.run(500 * MS)
    assert group.nodes[1].disk.state.commands == group.nodes[2].disk.state.commands


# -- recovery


def durable_log(*terms: int) -> list[Record]:
    head = hard_state_record(make_term(9, 1), View(9, (1, 2)), ())
    return [head, *(entry_record(index, Entry(term, 0, b"x")) for index, term in enumerate(terms, 1))]


def test_recovery_restores_log_view_and_counted_joiners() -> None:
    records = [*durable_log(5, 5, 6), hard_state_record(make_term(9, 2), View(9, (1, 2), (3,)), (3,))]
    found = recover(Recovered(records=records, applied=1, applied_term=5))
    assert (found.reign, found.view, found.counted) == (make_term(9, 2), View(9, (1, 2), (3,)), (3,))
    assert (found.replay.log.base, found.replay.log.last, found.replay.log.last_term) == (0, 3, 6)


def test_state_machine_behind_log_base_raises_unless_being_replaced() -> None:
    records = [*durable_log(5, 5, 5, 5), base_record(3, 5)]
    with pytest.raises(UnusableRecord, match="the entries in between are missing"):
        recover(Recovered(records=records, applied=2, applied_term=5))
    replacing = [*records, replacing_record(2, 5)]
    found = recover(Recovered(records=replacing, applied=2, applied_term=5))
    assert (found.replay.log.base, found.replay.log.last) == (2, 2)
    kept = recover(Recovered(records=replacing, applied=4, applied_term=5))
    assert kept.replay.log.last == 4, "the crash came before the state machine was swapped"
    done = [*replacing, replaced_record(2, 5), entry_record(3, Entry(8, 0, b"y"))]
    found = recover(Recovered(records=done, applied=2, applied_term=5))
    assert (found.replay.log.base, found.replay.log.last, found.replay.log.last_term) == (2, 3, 8)


def test_foreign_records_raise() -> None:
    with pytest.raises(UnusableRecord, match="record 0 is not a valid primary-backup record"):
        recover(Recovered(records=[Record(0, b"\xff")]))


# -- illegal input


@pytest.mark.parametrize(
    "message",
    [
        Append(ONE, 5, 0, 0, []),
        Append(ONE, 0, 0, 0, [Entry(ONE + 9, 0, b"")]),
        AppendReply(ONE, 10_000),
        AppendReply(ONE, 0, 10_000, 3, 3),
        HeartbeatReply(ONE, 10_000, 0),
        InstallSnapshot(ONE, 0, 0, b"", b"", b"", b""),
        Heartbeat(ONE, 1, 1),
        Present(make_term(1, 0), 10_000, 10_000),
        Fenced(ONE),
        SnapshotReply(ONE, 3, b"q"),
        ReadIndex(ONE, 7),
        ReadIndexReply(ONE, 7, 10_000),
        "nonsense",
    ],
    ids=str,
)
def test_illegal_message_neither_raises_nor_advances_commit(message: Any) -> None:
    group = idle_group()
    for number in group.nodes:
        before = group[number].log.commit
        for sender in (number, 0, 1, 2, 9):
            group.receive(number, sender, message)
            group[number].check()
        assert group[number].log.commit == before


# -- options


def test_primary_reads_at_its_commit_index() -> None:
    group = idle_group(view=View(1, (1,)))
    group[1].read(group.now_ns, 30_000)
    assert [reply.outcome for reply in group[1].effects.reply] == [ReadAt(group[1].log.commit)]
