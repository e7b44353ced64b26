"""Mutants of quorum replication."""

from collections.abc import Iterable, Sequence
from functools import partial

from comity.protocols.quorum import QuorumCore, Quorums
from comity.protocols.quorum.anti_entropy import AntiEntropy
from comity.protocols.quorum.coordinator import Coordinator
from comity.protocols.quorum.handoff import Handoff, InflightCopy
from comity.protocols.quorum.local_store import LocalStore
from comity.protocols.quorum.outbox import MessageOutbox
from comity.protocols.quorum.phases import PendingOperation, Phase
from comity.protocols.quorum.timestamps import TimestampAllocator
from comity.protocols.quorum.versions import Copy
from comity.replica import KeyOperation, NodeId, SeededRng, View
from comity.simulator.mutants import plans
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import BRIEF_PARTITIONS, MS, FaultSeries, World, bad_links, often, world
from comity.simulator.settings import Delay, Fault, Settings

mutant = partial(
    Mutant,
    protocol="quorum",
    trial="quorum-one-key",
    unaudited=QuorumCore,
    nodes=3,
    duration_ms=3_000,
    per_second=100,
)
"""Builds a `Mutant` with this protocol's defaults."""

_required_reads, _required_acks = Coordinator.required_reads, Coordinator.required_acks
_preference_lists, _send_copy = Coordinator.preference_lists, Handoff.send_copy
"""The original methods, which the mutants wrap."""


def all_agree(self: Coordinator, pending: PendingOperation, phase: Phase, copy: Copy) -> bool:
    """Skip the write-back whenever all responses agree, even if R < W."""
    return len(phase.replicas_with(copy)) == len(phase.answers)


def read_one_fewer(self: Coordinator, quorums: Quorums, operation: KeyOperation) -> int:
    """Shrink the read quorum so that R + W = N."""
    return max(1, min(_required_reads(self, quorums, operation), quorums.n - quorums.w))


def write_one_fewer(self: Coordinator, quorums: Quorums, operation: KeyOperation) -> int:
    """Wait for one acknowledgement fewer than W."""
    return max(1, _required_acks(self, quorums, operation) - 1)


def list_of_new_nodes(self: Coordinator, key: bytes) -> list[tuple[tuple[NodeId, ...], Quorums]]:
    """Use only the new membership's preference list."""
    return _preference_lists(self, key)[:1]


def send_and_drop_hint(self: Handoff, handover: InflightCopy) -> bool:
    """Delete a hint as soon as it is sent."""
    sent = _send_copy(self, handover)
    if handover.hint:
        self.hints.drop(handover.target, handover.key)
    return sent


long_partitions = world(
    Settings(
        latency_us=100,
        drift_ppm=0,
        options={
            "tombstone_grace_ns": 500 * MS,
            "hint_expiry_ns": 100 * MS,
            "retry_ns": 50 * MS,
            "collect_ns": 20 * MS,
            "anti_entropy_ns": 100 * MS,
            "heartbeat_ns": 50 * MS,
        },
    ),
    often("isolate", 700, 900, 1300),
)
"""A scenario in which nodes are partitioned for longer than the tombstone grace period."""


def _write_alone(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    """Isolate a node and slow its disk, then crash it."""
    node = 1 + stream.below(nodes)
    return (
        Fault(at_ms=at_ms, kind="slow-disk", nodes=(node,), duration_ms=200, amount=200),
        Fault(at_ms=at_ms, kind="isolate", nodes=(node,), duration_ms=200),
        Fault(at_ms=at_ms + 50 + stream.below(100), kind="crash", nodes=(node,), duration_ms=1),
    )


isolated_writers = world(Settings(options={"r": 3, "w": 1}), FaultSeries(400, 600, _write_alone))
"""A scenario in which an isolated node accepts writes alone on a slow disk, then crashes."""


def _spread_clocks(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    """Set each node's clock a second ahead of the previous one's."""
    return (Fault(at_ms=at_ms, kind="jump", nodes=(n,), amount=1_000 * n) for n in range(1, nodes + 1))


skewed = world(
    Settings(options={"r": 3, "w": 1}),
    FaultSeries(60_000, 60_000, _spread_clocks),
    often("slow-link freeze-links", 60, 200, 400),
)
"""A scenario with clocks that are seconds apart, in which a client can reach a node before its last write."""

hinted_handoff = world(
    Settings(loss=0.1, options={"n": 1, "sloppy": True, "retry_ns": 30 * MS, "heartbeat_ns": 100 * MS}),
    often("isolate isolate freeze-links", 200, 100, 400),
)
"""A scenario in which each key's only replica is often partitioned, so that hints are handed off over lossy
links.
"""


def _come_back_late(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    """Isolate one node, and isolate another just before the first returns."""
    away, _, other = stream.shuffled([1, 2, 3])
    return (
        Fault(at_ms=at_ms, kind="isolate", nodes=(away,), duration_ms=500),
        Fault(at_ms=at_ms + 495, kind="isolate", nodes=(other,), duration_ms=200),
    )


def repeat_finished_rounds(faults: Sequence[Fault]) -> tuple[Delay, ...]:
    """Return delays that deliver a node's last anti-entropy rounds again, after the node has been isolated.

    `faults` are the pairs of `_come_back_late`. The duplicates go to the node that neither fault isolates.
    """
    return tuple(
        Delay(
            kind="duplicate",
            node=away.nodes[0],
            peers=tuple({1, 2, 3} - {*away.nodes, *other.nodes}),
            message=message,
            from_ms=away.at_ms - 80,
            to_ms=away.at_ms - margin_ms,
            until_ms=away.at_ms + late_ms,
        )
        for away, other in zip(faults[::2], faults[1::2], strict=True)
        for message, margin_ms, late_ms in (("Compare", 20, 120), ("Agreed", 0, 125))
    )


late_anti_entropy = world(
    Settings(
        latency_us=200,
        jitter_us=200,
        drift_ppm=0,
        options={
            "tombstone_grace_ns": 300 * MS,
            "hint_expiry_ns": 50 * MS,
            "retry_ns": 15 * MS,
            "collect_ns": 10 * MS,
            "anti_entropy_ns": 10 * MS,
            "heartbeat_ns": 30 * MS,
            "read_repair": False,
        },
    ),
    FaultSeries(850, 950, _come_back_late),
)
"""A scenario with frequent anti-entropy rounds. One node is partitioned while the others delete keys and
collect the tombstones; when it returns, another is partitioned.
"""


def late_view_changes(stream: SeededRng, nodes: int, duration_ms: int) -> World:
    """Plan membership changes with one replica per key, in which one outgoing node learns of each change
    late.

    That node keeps sending writes to nodes that have already handed off their keys.
    """
    settings = Settings(replicas=4, options={"n": 1, "read_repair": False, "settle_ns": 5 * MS})
    holders = [1, 2, 3, 4]
    faults: list[Fault] = []
    for at_ms in range(300, duration_ms - 500, 550):
        # Node 1 initially leads the metadata group, so a node that it cannot reach misses new views.
        last = stream.pick([node for node in holders if node != 1])
        stays = stream.pick([node for node in holders if node != last])
        holders = sorted([stays, *(node for node in range(1, nodes + 1) if node not in holders)])
        faults += (
            Fault(at_ms=at_ms - 20, kind="one-way", nodes=(1, last), duration_ms=350),
            Fault(at_ms=at_ms, kind="alter", nodes=tuple(holders)),
        )
    return settings, tuple(faults)


def restart_after_move(stream: SeededRng, nodes: int, duration_ms: int) -> World:
    """Plan a run in which the keyspace moves off its initial nodes, and all nodes later crash and restart."""
    crashes = (
        Fault(at_ms=at_ms + stream.below(300), kind="crash-all", duration_ms=stream.pick((1, 20)))
        for at_ms in (1300, 2000)
    )
    move = Fault(at_ms=300, kind="alter", nodes=(stream.pick((1, 2, 3)), 4, 5))
    return Settings(replicas=3), (move, *crashes)


def _rewind(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    """Crash a node twice, and set its wall clock back by the time between the crashes. One of its links is
    slow meanwhile.
    """
    node, late = stream.shuffled([2, 3])
    life_ms = 400  # A multiple of the heartbeat that tells a node of its keyspaces.
    slow, amount = 2 * life_ms + 100, stream.pick((1100, 1300))
    return (
        Fault(at_ms=at_ms, kind="crash", nodes=(node,), duration_ms=1),
        Fault(at_ms=at_ms + 115, kind="slow-link", nodes=(node, late), duration_ms=slow, amount=amount),
        Fault(at_ms=at_ms + life_ms, kind="jump", nodes=(node,), amount=-life_ms),
        Fault(at_ms=at_ms + life_ms, kind="crash", nodes=(node,), duration_ms=1),
    )


clock_rewinds = world(
    Settings(
        jitter_us=50,
        fsync_us=(150, 500),
        drift_ppm=0,
        options={"r": 3, "w": 1, "read_repair": False, "retry_ns": 30 * MS},
    ),
    FaultSeries(1_250, 1_450, _rewind),
)
"""A scenario in which a node restarts twice at the same wall-clock time, and receives responses to queries
from its previous incarnation.
"""

move_mutant = partial(mutant, plan=plans.moves, trial="quorum-many-keys", nodes=7, per_second=60)

MUTANTS: tuple[Mutant, ...] = (
    mutant(
        name="quorum-skips-write-back",
        wrong="a read returns the newest copy although no write quorum holds it",
        rule="a read writes back the value it returns (ABD 1995)",
        replacements=((Coordinator, "must_write_back", always(False)),),
        plan=world(bad_links(options={"read_repair": False}), BRIEF_PARTITIONS),
    ),
    mutant(
        name="quorum-trusts-agreeing-readers",
        wrong="a read skips write-back when its replies agree, although R < W",
        rule="a value reaches a write quorum before a read returns it (ABD 1995)",
        replacements=((Coordinator, "at_write_quorum", all_agree),),
        plan=world(bad_links(options={"r": 1, "w": 3}), BRIEF_PARTITIONS),
    ),
    mutant(
        name="quorum-reads-too-few",
        wrong="R + W = N, so a read can miss the last write",
        rule="R + W > N (Gifford 1979; Dynamo 4.5)",
        replacements=((Coordinator, "required_reads", read_one_fewer),),
        plan=plans.lossy,
    ),
    mutant(
        name="quorum-writes-too-few",
        wrong="a write waits for one acknowledgement too few",
        rule="R + W > N (Gifford 1979; Dynamo 4.5)",
        replacements=((Coordinator, "required_acks", write_one_fewer),),
        plan=plans.lossy,
    ),
    mutant(
        name="quorum-writes-without-asking",
        wrong="a write takes its tag from the clock without querying a quorum",
        rule="a writer first queries a quorum for the highest tag (Lynch and Shvartsman 1997)",
        replacements=((Coordinator, "needs_query_phase", lambda self, pending: pending.removes),),
        plan=plans.lossy,
    ),
    mutant(
        name="quorum-tags-below-what-was-seen",
        wrong="a write reuses the highest tag instead of exceeding it",
        rule="a write's tag exceeds all tags it has seen (Lynch and Shvartsman 1997)",
        replacements=((Coordinator, "stamp_after", lambda self, pending, seen: self.timestamps.next()),),
        plan=plans.lossy,
    ),
    mutant(
        name="quorum-takes-what-comes-last",
        wrong="a replica stores the last copy to arrive, regardless of its tag",
        rule="a replica never goes back to a lower tag (ABD 1995)",
        replacements=(
            (LocalStore, "merge", lambda copies, ours, theirs: theirs if theirs.entries else ours),
        ),
        plan=plans.lossy,
    ),
    mutant(
        name="quorum-ack-before-sync",
        wrong="a replica replies with data that is not yet durable",
        rule="a replica never loses acknowledged state (ABD 1995)",
        replacements=((MessageOutbox, "send_durable", MessageOutbox.send),),
        plan=plans.unsynced_write_loss,
        duration_ms=4_000,
        per_second=150,
    ),
    mutant(
        name="quorum-leaves-trees-behind",
        wrong="a write does not update the Merkle trees, so anti-entropy misses it",
        rule="equal hashes mean equal replicas (Dynamo 4.7)",
        replacements=((LocalStore, "update_trees", always(None)),),
        plan=world(bad_links(options={"read_repair": False, "anti_entropy_ns": 100 * MS}), BRIEF_PARTITIONS),
        trial="quorum-many-keys",
    ),
    mutant(
        name="quorum-collects-by-time-alone",
        wrong="a tombstone is collected after its grace period although some replicas lack it",
        rule="a tombstone is collected only after all replicas have it (Dynamo 4.7)",
        replacements=((AntiEntropy, "synced_since", always(True)),),
        plan=long_partitions,
        trial="quorum-removals",
        duration_ms=4_000,
        per_second=60,
    ),
    move_mutant(
        name="quorum-counts-the-new-nodes-only",
        wrong="during a membership change, the old nodes are not consulted",
        rule="both memberships must form quorums during a change (Vertical Paxos, 2009)",
        replacements=((Coordinator, "preference_lists", list_of_new_nodes),),
    ),
    move_mutant(
        name="quorum-settles-at-once",
        wrong="a node reports its keys as transferred too early",
        rule="state is transferred before the next configuration is complete (Vertical Paxos 2009)",
        replacements=((AntiEntropy, "rebalance_complete", always(True)),),
    ),
    mutant(
        name="quorum-own-ack-before-sync",
        wrong="a coordinator counts its own copy before it is durable",
        rule="a replica never loses acknowledged state (ABD 1995)",
        replacements=((Coordinator, "is_turn_durable", always(True)),),
        plan=isolated_writers,
        trial="quorum-kept",
        per_second=150,
    ),
    mutant(
        name="quorum-forgets-the-session",
        wrong="a write's tag ignores what its session has seen on another node",
        rule="read your writes, monotonic writes (Terry and others 1994)",
        replacements=((Coordinator, "session_time", always(0)),),
        plan=skewed,
        trial="quorum-sessions",
        per_second=200,
    ),
    mutant(
        name="quorum-forgets-time",
        wrong="a node reuses timestamps and phase numbers after a restart",
        rule="sequence numbers are used once, so a reply matches its request (ABD 1995)",
        replacements=((TimestampAllocator, "recover_ceiling", always(0)),),
        plan=clock_rewinds,
        trial="quorum-sessions",
        duration_ms=5_000,
        per_second=800,
    ),
    mutant(
        name="quorum-forgets-hints-when-sent",
        wrong="a hint is deleted when it is sent, before the target has stored it",
        rule="a hinted replica is deleted once its transfer succeeds (Dynamo 4.6)",
        replacements=((Handoff, "send_copy", send_and_drop_hint),),
        plan=hinted_handoff,
        trial="quorum-handed",
        nodes=4,
    ),
    mutant(
        name="quorum-rounds",
        wrong="a delayed message from an earlier anti-entropy round completes the current one",
        rule="a tombstone is collected only after all replicas have it (Dynamo 4.7)",
        replacements=((AntiEntropy, "nonce_matches", always(True)),),
        plan=late_anti_entropy,
        delays=repeat_finished_rounds,
        trial="quorum-churned",
        duration_ms=5_000,
        per_second=300,
    ),
    mutant(
        name="quorum-ignores-epochs",
        wrong="a replica processes messages from an older view",
        rule="a replica rejects older configurations (Vertical Paxos, 2009)",
        replacements=((QuorumCore, "is_fenced", always(False)),),
        plan=late_view_changes,
        trial="quorum-moved",
        nodes=7,
        per_second=150,
    ),
    mutant(
        name="quorum-forgets-its-view",
        wrong="a replica returns to its initial view after a restart",
        rule="the current configuration survives crashes (Vertical Paxos, 2009)",
        replacements=((QuorumCore, "recovered_view", always(View(1, (1, 2, 3)))),),
        plan=restart_after_move,
        trial="quorum-moved",
        nodes=5,
    ),
)
