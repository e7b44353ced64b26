"""Mutants of the rules about quorums, terms, log matching and WAL frames that both a turn and a step of the
fast path call. Each replaces one method, which breaks both paths.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from comity.formats.wal import LogRecord
from comity.node.storage.wal import WriteAheadLog
from comity.protocols.raft.configurations import Configurations
from comity.protocols.raft.elections import LEADER, Elections
from comity.protocols.raft.leader import RaftLeader
from comity.replica import NodeId, SeededRng
from comity.replica.logged import DurableLog
from comity.simulator.faults.write_bursts import WRITE_BURST
from comity.simulator.mutants.mutation import Mutant
from comity.simulator.mutants.plans import MS, World, often, quick, world
from comity.simulator.settings import Delay, Fault

_append_frame = vars(WriteAheadLog)["_append_frame"]
"""The original method, which a mutant wraps."""


def value_of_half(self: Configurations, records: Mapping[NodeId, Any], value_of: Callable[[Any], int]) -> int:
    """Take half of an even number of voters for a majority."""
    values = sorted(value_of(records[node]) for node in self.members.voters)
    return values[len(values) // 2]


def value_of_most_members(
    self: Configurations, records: Mapping[NodeId, Any], value_of: Callable[[Any], int]
) -> int:
    """Take a majority of all members for a quorum."""
    values = sorted(map(value_of, records.values()))
    return values[(len(values) - 1) // 2]


def follows_earlier_leaders(self: Elections, sender: NodeId, term: int) -> bool:
    """Follow the leader of any earlier term as well as the current one."""
    return self.leader not in {0, self.node} and (
        term < self.term or (term, sender) == (self.term, self.leader)
    )


def frame_without_indexes(self: WriteAheadLog, records: Sequence[LogRecord]) -> bytes:
    """Write a frame whose records have lost their log indexes."""
    frame: bytes = _append_frame(self, [(group, 0, data) for group, _, data in records])
    return frame


def leader_deposed_unawares(stream: SeededRng, nodes: int, duration_ms: int) -> World:
    """Node 2 replaces node 1 as leader, and never reaches it. See also `hide_new_term`."""
    options = {"heartbeat_ns": 10 * MS, "election_ns": 60 * MS, "election_max_ns": 120 * MS}
    return quick(options=options, bounds={"batches_in_flight": 64}, listeners=False), (
        Fault(at_ms=100, kind="transfer", nodes=(1,)),
        Fault(at_ms=300, kind="freeze-links", nodes=(1, 2), duration_ms=duration_ms),
        # Node 1 would ignore a reply from a follower whose log is longer than its own.
        Fault(at_ms=305, kind=WRITE_BURST, duration_ms=150),
        Fault(at_ms=450, kind="transfer", nodes=(2,)),
    )


def hide_new_term(faults: Sequence[Fault]) -> tuple[Delay, ...]:
    """Lose the frames between nodes 1 and 3 until node 2 leads, and then the Appends of node 1, whose
    rejection would tell it the new term.
    """
    _, cut, _, transfer = faults
    start_ms, replaced_ms = cut.at_ms, transfer.at_ms + 20
    end_ms = start_ms + cut.duration_ms
    return (
        Delay(kind="loss", node=1, peers=(3,), from_ms=start_ms, to_ms=replaced_ms),
        Delay(kind="loss", node=3, peers=(1,), from_ms=start_ms, to_ms=replaced_ms),
        Delay(kind="loss", node=1, peers=(3,), message="Append", from_ms=replaced_ms, to_ms=end_ms),
    )


def leader_keeps_one_follower(stream: SeededRng, nodes: int, duration_ms: int) -> World:
    """Node 1 leads, and is cut off together with node 2, while the others elect a new leader."""
    return quick(options={"check_quorum": False}, listeners=False), (
        Fault(at_ms=100, kind="transfer", nodes=(1,)),
        Fault(at_ms=300, kind="split", nodes=(1, 2), duration_ms=duration_ms),
    )


def leader_returns(stream: SeededRng, nodes: int, duration_ms: int) -> World:
    """Node 1 sends node 2 entries that the others overwrite. It leads again, and then appends an entry that
    reaches only node 3.
    """
    return quick(bounds={"batches_in_flight": 64}, listeners=False), (
        Fault(at_ms=100, kind="transfer", nodes=(1,)),
        Fault(at_ms=300, kind="split", nodes=(1, 2), duration_ms=1200),
        Fault(at_ms=300, kind=WRITE_BURST, duration_ms=90),
        Fault(at_ms=2200, kind="transfer", nodes=(1,)),
        Fault(at_ms=2500, kind="split", nodes=(1, 3), duration_ms=1500),
        Fault(at_ms=2500, kind=WRITE_BURST, duration_ms=1),
    )


def delay_replies_until_return(faults: Sequence[Fault]) -> tuple[Delay, ...]:
    """Make node 2's replies to the first burst of `leader_returns` arrive one by one after the second."""
    first, second = (fault for fault in faults if fault.kind == WRITE_BURST)
    return tuple(
        Delay(
            kind="reorder",
            node=2,
            peers=(1,),
            message="AppendReply",
            from_ms=first.at_ms + offset_ms,
            to_ms=first.at_ms + offset_ms + 1,
            until_ms=second.at_ms + offset_ms,
        )
        for offset_ms in range(first.duration_ms)
    )


MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="half-commits",
        wrong="two of four voters commit an entry",
        rule="an entry is committed once a majority has it (Raft paper 5.3)",
        replacements=((Configurations, "quorum_value", value_of_half),),
        plan=world(quick()),
        nodes=4,
        duration_ms=1_000,
    ),
    Mutant(
        name="learners-commit",
        wrong="learners count towards the quorum of a commit",
        rule="only voters in the configuration count (Raft thesis 4.2.1)",
        replacements=((Configurations, "quorum_value", value_of_most_members),),
        plan=world(quick(), often("remove", 1_000, 0)),
        nodes=3,
        duration_ms=2_000,
    ),
    Mutant(
        name="old-reply-counts",
        wrong="a leader counts an acknowledgement from an earlier term",
        rule="a message from an earlier term is ignored (Raft paper 5.1)",
        replacements=((Elections, "leads", lambda elections, term: elections.role is LEADER),),
        plan=leader_returns,
        delays=delay_replies_until_return,
        duration_ms=4_000,
        per_second=2,
    ),
    Mutant(
        name="confirms-deposed-leader",
        wrong="a follower acknowledges the heartbeats of a deposed leader",
        rule="a request from an earlier term is rejected (Raft paper 5.1)",
        replacements=((Elections, "follows", follows_earlier_leaders),),
        plan=leader_deposed_unawares,
        delays=hide_new_term,
        nodes=3,
        duration_ms=1_000,
        per_second=150,
    ),
    Mutant(
        name="any-follower-confirms",
        wrong="a leader takes any follower's ReadIndex request as proof that it still leads",
        rule="a quorum must confirm the leader after a read has begun (Raft thesis 6.4)",
        replacements=((RaftLeader, "is_confirmed_by", lambda role, sender: role.may_serve_reads()),),
        plan=leader_keeps_one_follower,
        duration_ms=2_000,
        per_second=150,
    ),
    Mutant(
        name="appends-at-any-index",
        wrong="a follower stores entries that do not follow the end of its log",
        rule="an Append must match the entry before it (Raft paper 5.3)",
        replacements=((DurableLog, "ends_with", lambda log, index, term: term == log.last_term),),
        plan=world(
            quick(loss=0.05, duplicate=0.2, options={"eager_commit": False}), often(WRITE_BURST, 100, 30)
        ),
        nodes=3,
        duration_ms=1_500,
        per_second=10,
    ),
    Mutant(
        name="frames-lose-indexes",
        wrong="a write-ahead log frame omits the log index of its entries",
        rule="recovery restores every entry that was acknowledged",
        replacements=((WriteAheadLog, "_append_frame", frame_without_indexes),),
        plan=world(quick(), often("crash-all", 400, 20)),
        nodes=3,
        duration_ms=1_500,
    ),
)
