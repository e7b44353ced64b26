"""Mutants of the confirmation that the reads of several shards share."""

from collections.abc import Sequence
from functools import partial

from comity.node.clients.request import seal_reads
from comity.node.groups.log.reads import ReadIndexRound, ReadPipeline
from comity.protocols.raft import RaftCore, shared_reads
from comity.replica import NodeId, SeededRng
from comity.simulator.mutants.mutation import Mutant
from comity.simulator.mutants.plans import MS, World, quick
from comity.simulator.settings import Delay, Fault

mutant = partial(Mutant, trial="raft-keyspace", nodes=3, duration_ms=3_000, per_second=300)
"""Builds a `Mutant` with this module's defaults."""
THREE_SHARDS = Fault(at_ms=50, kind="reshape", amount=201)

_answer, _on_confirmed = shared_reads.answer, ReadPipeline.on_confirmed


def answer_for_any_term(core: RaftCore, now_ns: int, term: int, nodes: frozenset[NodeId]) -> int:
    """Answer as if the reader were in this replica's term."""
    return _answer(core, now_ns, core.term, nodes) if core.leader else shared_reads.SAME_TERM


def confirm_later_reads(self: ReadPipeline, found: ReadIndexRound, index: int) -> None:
    """Also confirm the reads that arrived after the query was sent."""
    later, self.awaiting_round = self.awaiting_round, []
    seal_reads(later)
    found.reads += later
    _on_confirmed(self, found, index)


def sharded(stream: SeededRng, nodes: int, duration_ms: int) -> World:
    """Plan a run on three shards whose clients soon give up a write."""
    return quick(listeners=False, bounds={"request_deadline_ns": 150 * MS}), (THREE_SHARDS,)


def lose_raft_messages(faults: Sequence[Fault]) -> tuple[Delay, ...]:
    """Lose the messages by which node 1 would keep its followers, or learn that it has been replaced."""
    lost = partial(Delay, kind="loss", from_ms=800, to_ms=2_800)
    names = ("Append", "Heartbeat", "RequestVote", "RequestPreVote")
    return (
        *(lost(node=1, peers=(2, 3), message=name) for name in names),
        *(lost(node=node, peers=(1,), message=name) for node in (2, 3) for name in names),
    )


def late_frames(stream: SeededRng, nodes: int, duration_ms: int) -> World:
    """Plan a run on three shards in which some frames take longer than a whole write."""
    return quick(reorder=0.3), (THREE_SHARDS,)


MUTANTS: tuple[Mutant, ...] = (
    mutant(
        name="shared-read-ignores-term",
        wrong="a node confirms a shard's reads although it is in a later term",
        rule="a shared confirmation checks the term of each shard (Raft thesis 6.4)",
        replacements=((shared_reads, "answer", answer_for_any_term),),
        plan=sharded,
        per_second=100,
        delays=lose_raft_messages,
    ),
    mutant(
        name="shared-read-joins-late",
        wrong="a read joins a confirmation that began before it arrived",
        rule="a confirmation begins after its reads have arrived (Raft thesis 6.4)",
        replacements=((ReadPipeline, "on_confirmed", confirm_later_reads),),
        plan=late_frames,
    ),
)
