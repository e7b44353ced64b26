"""Mutants of gossip replication."""

from collections.abc import Iterable
from functools import partial

from comity.protocols.gossip import GossipCore
from comity.protocols.gossip.broadcast import CausalBroadcast
from comity.protocols.gossip.membership import Membership
from comity.protocols.gossip.messages import Batch, Gossip
from comity.protocols.gossip.pending_acks import UnsyncedTurn
from comity.protocols.gossip.requests import ClientRequests
from comity.protocols.gossip.rollback import PEER_WAIT_NS
from comity.protocols.gossip.stability import Stability
from comity.protocols.gossip.states import States
from comity.protocols.gossip.transfer import IncomingState
from comity.protocols.gossip.vectors import Counts
from comity.replica import NodeId, RequestId, SeededRng, Send
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import MS, FaultSeries, bad_links, often, quick, world
from comity.simulator.settings import Fault, Settings

mutant = partial(
    Mutant,
    protocol="gossip",
    trial="gossip-sessions",
    unaudited=GossipCore,
    nodes=3,
    duration_ms=3_000,
    per_second=150,
)
"""Builds a `Mutant` with this protocol's defaults."""

_original_reply_when_durable = ClientRequests.reply_when_durable


def follows_with_gaps(self: CausalBroadcast, batch: Batch) -> bool:
    """Accept any later batch from the same originating replica, not just the next one."""
    return batch.previous >= self.vector.get(batch.origin, 0)


def answer_at_once(
    self: ClientRequests,
    turn: UnsyncedTurn | None,
    request: RequestId,
    reply: bytes,
    seen: Counts,
    *,
    writes: bool,
) -> None:
    """Reply without waiting for fsync."""
    own = {self.metadata.origin: self.metadata.counter} if writes else {}
    _original_reply_when_durable(self, None, request, reply, {**seen, **own}, writes=writes)


def answer_reads_at_once(
    self: ClientRequests,
    turn: UnsyncedTurn | None,
    request: RequestId,
    reply: bytes,
    seen: Counts,
    *,
    writes: bool,
) -> None:
    """Reply to reads without waiting for the data to be durable."""
    _original_reply_when_durable(self, turn if writes else None, request, reply, seen, writes=writes)


def send_at_once(self: GossipCore, peer: NodeId, message: Gossip) -> None:
    """Send a message without waiting for fsync."""
    self.effects.send.append(Send(peer, message))


def complete_without_deltas(self: IncomingState) -> bool:
    """Treat a state transfer as complete without the deltas that its chunks depend on."""
    return self.transfer is not None and not self.receiving


lossy_with_crashes = world(
    bad_links(fsync_us=(2_000, 30_000)),
    often("crash crash slow-link freeze-links isolate split one-way", 120, 5, 50, 400),
)
"""A scenario with lossy links that are slow at different times, and crashes on slow disks."""


def _forget_sent_writes(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    """Let only one peer hear a node with a slow disk, and then crash that node.

    The peer stays away for longer than the node waits for it, or it would tell the node what it has lost.
    """
    slow, witness, other = stream.shuffled([1, 2, 3])
    away_ms = PEER_WAIT_NS // MS + 1_200
    return (
        Fault(at_ms=at_ms, kind="slow-disk", nodes=(slow,), duration_ms=250, amount=1_000),
        Fault(at_ms=at_ms, kind="isolate", nodes=(other,), duration_ms=202),
        Fault(at_ms=at_ms + 198, kind="isolate", nodes=(witness,), duration_ms=away_ms),
        Fault(at_ms=at_ms + 200, kind="crash", nodes=(slow,), duration_ms=1),
    )


forgotten_writes = world(quick(), FaultSeries(5_000, 6_000, _forget_sent_writes))
"""A scenario in which a node loses its unsynced writes, and takes new ones before it can learn of that."""

indirect_delivery = world(Settings(), often("slow-link slow-link freeze-links one-way", 60, 100, 300, 800))
"""A scenario in which some links are slow or cut, so that writes arrive sooner through third nodes."""

reordered_reports = world(
    bad_links(options={"round_ns": 30 * MS, "idle_ns": 30 * MS}),
    often("slow-link freeze-links one-way crash", 80, 100, 300, 800),
)
"""A scenario in which version vectors overtake the writes that they report."""

TINY_LOG_OPTIONS = {
    "max_message_bytes": 300,
    "max_buffer_bytes": 2000,
    "max_log_bytes": 400,
    "max_unheard_bytes": 500,
    "collect_keys": 3,
}

absences = world(Settings(loss=0.05, options=TINY_LOG_OPTIONS), often("isolate crash split", 300, 300, 900))
"""A scenario in which nodes are away for longer than the delta logs reach back."""


def _leave_and_return(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    everyone = tuple(range(1, nodes + 1))
    leaver = stream.pick(everyone)
    yield Fault(at_ms=at_ms, kind="alter", nodes=tuple(node for node in everyone if node != leaver))
    yield Fault(at_ms=at_ms + stream.pick((400, 900, 1200)), kind="alter", nodes=everyone)


departures = world(Settings(options={"round_ns": 30 * MS}), FaultSeries(1800, 1800, _leave_and_return))
"""A scenario in which members leave and rejoin, with no other faults."""

moves = world(
    Settings(jitter_us=1500, loss=0.1, options=TINY_LOG_OPTIONS),
    often("isolate crash slow-link", 400, 50, 300),
    FaultSeries(900, 1800, _leave_and_return),
)
"""A scenario in which members leave and rejoin over lossy links, with small messages and short logs."""

causality_mutant = partial(mutant, plan=indirect_delivery, trial="gossip-causes", nodes=5, per_second=400)

MUTANTS: tuple[Mutant, ...] = (
    causality_mutant(
        name="gossip-effects-first",
        wrong="a replica applies a batch before its dependencies",
        rule="an effect is applied after its causes (COPS, 4)",
        replacements=((CausalBroadcast, "dependencies_delivered", always(True)),),
    ),
    causality_mutant(
        name="gossip-tells-no-dependencies",
        wrong="a write is sent without its dependencies",
        rule="a write carries its nearest dependencies (COPS, 4)",
        replacements=((CausalBroadcast, "dependencies", lambda broadcast: []),),
    ),
    mutant(
        name="gossip-returns-as-it-was",
        wrong="a removed node rejoins with its old identity",
        rule="a node that left the view rejoins with a new identity",
        replacements=((Membership, "must_reset", always(False)),),
        plan=moves,
        nodes=4,
        duration_ms=4_000,
    ),
    mutant(
        name="gossip-keeps-old-cells",
        wrong="a rejoining node keeps data that was deleted while it was out",
        rule="a node that left the view rejoins with empty state",
        replacements=((States, "keys_between", lambda states, start, end: []),),
        plan=departures,
        trial="gossip-departures",
        nodes=4,
        duration_ms=4_500,
        per_second=200,
    ),
    mutant(
        name="gossip-stable-by-hearsay",
        wrong="a progress report counts before the writes it covers have arrived",
        rule="a write is stable once no concurrent write is in flight (Baquero 2014)",
        replacements=((Stability, "is_delivered", always(True)),),
        plan=reordered_reports,
        trial="gossip-removals",
        nodes=4,
        per_second=300,
    ),
    mutant(
        name="gossip-skips-lost-deltas",
        wrong="a replica applies a batch although an earlier one is missing",
        rule="the causal delta-merging condition (Almeida 2018)",
        replacements=((CausalBroadcast, "is_next_from_origin", follows_with_gaps),),
        plan=indirect_delivery,
    ),
    mutant(
        name="gossip-overwrites",
        wrong="a delta overwrites the state of its key",
        rule="states are merged (Shapiro 2011, 2.2)",
        replacements=((States, "merge", lambda states, state, delta: states.semantics.join(None, delta)),),
        plan=lossy_with_crashes,
    ),
    mutant(
        name="gossip-answers-before-fsync",
        wrong="a write is acknowledged before it is durable",
        rule="no acknowledged write is lost in a crash",
        replacements=((ClientRequests, "reply_when_durable", answer_at_once),),
        plan=lossy_with_crashes,
    ),
    mutant(
        name="gossip-reads-before-fsync",
        wrong="a read returns data that is not yet durable",
        rule="monotonic reads (Terry 1994)",
        replacements=((ClientRequests, "reply_when_durable", answer_reads_at_once),),
        plan=lossy_with_crashes,
    ),
    mutant(
        name="gossip-sends-before-fsync",
        wrong="writes are sent before they are durable, so a restart reuses their dots",
        rule="state and counter are durable before a delta is sent (Almeida 2018)",
        replacements=((GossipCore, "send", send_at_once),),
        plan=forgotten_writes,
        duration_ms=5_000,
        per_second=400,
    ),
    mutant(
        name="gossip-ignores-tokens",
        wrong="a replica serves a session that has seen newer data",
        rule="the session guarantees (Terry 1994)",
        replacements=((ClientRequests, "session_covered", always(True)),),
        plan=indirect_delivery,
    ),
    mutant(
        name="gossip-never-asks",
        wrong="lost deltas are never requested again",
        rule="anti-entropy (Demers 1987)",
        replacements=(
            (GossipCore, "begin_round", lambda core, now_ns: core.exchange.schedule_round(now_ns)),
        ),
        plan=lossy_with_crashes,
    ),
    mutant(
        name="gossip-ignores-full-state",
        wrong="a replica waits forever for deltas that were discarded",
        rule="the full state is sent when deltas are gone (Almeida 2018, algorithm 2)",
        replacements=((GossipCore, "on_fell_behind", always(None)),),
        plan=absences,
        duration_ms=4_000,
    ),
    mutant(
        name="gossip-stable-alone",
        wrong="a locally delivered write counts as delivered everywhere",
        rule="causal stability (Baquero 2014)",
        replacements=(
            (Stability, "delivered_everywhere", lambda stability: dict(stability.metadata.vector)),
        ),
        plan=absences,
        duration_ms=4_000,
    ),
    mutant(
        name="gossip-serves-torn-state",
        wrong="after a state transfer, a replica serves keys whose dependencies are missing",
        rule="an effect becomes visible after its causes (COPS, 4)",
        replacements=((IncomingState, "complete", complete_without_deltas),),
        plan=moves,
        trial="gossip-joins",
        nodes=5,
        duration_ms=4_000,
        per_second=300,
    ),
)
