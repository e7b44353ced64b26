"""Mutants of CASPaxos.

Most run without invariant checks, so only client histories or a failure to converge can expose them.
"""

from functools import partial

from comity.protocols.paxos import Acceptor, PaxosCore
from comity.protocols.paxos.acceptor_table import AcceptorTable
from comity.protocols.paxos.ballots import Ballot
from comity.protocols.paxos.common import SharedState
from comity.protocols.paxos.outbox import Outbox
from comity.protocols.paxos.proposer import Proposer
from comity.protocols.paxos.proposer_table import ProposerTable
from comity.protocols.paxos.quorums import QuorumConfig, majority
from comity.protocols.paxos.reading import QuorumRead, Reads
from comity.simulator.mutants import plans
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import MS, bad_links, often, world
from comity.simulator.settings import Settings

mutant = partial(
    Mutant,
    protocol="paxos",
    trial="paxos-one-key",
    unaudited=PaxosCore,
    nodes=3,
    duration_ms=3_000,
    per_second=100,
)
"""Builds a `Mutant` with this protocol's defaults."""


def base_of_first(self: ProposerTable, proposer: Proposer) -> bytes | None:
    """Build on the value of the first promise, instead of the one with the highest ballot."""
    return next(iter(proposer.promises.values()))[1]


def read_the_highest(self: Reads, reading: QuorumRead) -> tuple[Ballot, bytes | None] | None:
    """Return the value with the highest ballot in a quorum, even if it is not chosen."""
    named = reading.values
    return max(named.values(), key=lambda value: value[0]) if self.quorums.has_quorum(named) else None


power_cuts = world(
    Settings(latency_us=100, jitter_us=100, loss=0.25, fsync_us=(3_000, 30_000)),
    often("crash-follower", 100, 1, 5),
)
"""A scenario with slow disks, quick crash-restarts and heavy message loss."""

short_deadlines = world(
    bad_links(bounds={"request_deadline_ns": 300 * MS}),
    often("isolate one-way freeze-links", 300, 200, 700),
)
"""A scenario in which requests time out before cut links recover."""

PROMPT_COLLECTION_OPTIONS = {"collect_ns": 2 * MS, "retry_ns": 20 * MS}
"""Options that make tombstones be collected almost immediately."""

removals = world(
    Settings(
        latency_us=100,
        jitter_us=800,
        loss=0.05,
        duplicate=0.2,
        reorder=0.15,
        options=PROMPT_COLLECTION_OPTIONS,
    ),
    often("one-way freeze-links isolate", 400, 20, 100),
)
"""A scenario with lost, duplicated and very late messages, and prompt tombstone collection."""

rejoins = world(
    Settings(replicas=3, options={**PROMPT_COLLECTION_OPTIONS, "sweep_ns": 20 * MS}), often("alter", 250, 0)
)
"""A scenario in which nodes leave and rejoin while keys are deleted and their tombstones collected."""

missed_membership_changes = world(
    Settings(replicas=3, loss=0.02), often("alter", 300, 0), often("freeze-links", 250, 900, 1500)
)
"""A scenario in which links stay down long enough for a replica to miss a whole membership change."""

removal_mutant = partial(mutant, plan=removals, trial="paxos-removals", per_second=150)

MUTANTS: tuple[Mutant, ...] = (
    mutant(
        name="paxos-answers-before-sync",
        wrong="an acceptor replies before its promise or accept is durable",
        rule="an acceptor remembers its replies across crashes (Paxos Made Simple, 2.5)",
        replacements=((Outbox, "response_effects", lambda mail: mail.effects.send),),
        plan=power_cuts,
        trial="paxos",
        per_second=150,
    ),
    mutant(
        name="paxos-own-answer-before-sync",
        wrong="a proposer counts its own acceptor before the accept is durable",
        rule="a value is chosen once a majority has durably accepted it (Paxos Made Simple, 2.2, 2.5)",
        replacements=((Outbox, "local_state_durable", always(True)),),
        plan=plans.unsynced_write_loss,
        per_second=150,
    ),
    mutant(
        name="paxos-reuses-ballots",
        wrong="a proposer reuses ballots after a restart",
        rule="a ballot is used once (Paxos Made Simple, 2.5; CASPaxos, 2.1)",
        replacements=((SharedState, "first_counter", always(0)),),
        plan=plans.storm,
        per_second=200,
        unaudited=None,
    ),
    mutant(
        name="paxos-breaks-promises",
        wrong="an acceptor accepts a ballot lower than its promise",
        rule="P1a: accept unless a higher ballot was promised (Paxos Made Simple, 2.2)",
        replacements=((Acceptor, "may_accept", lambda acceptor, held, ballot: ballot >= held.accepted),),
        plan=plans.lossy,
        trial="paxos",
    ),
    mutant(
        name="paxos-builds-on-any-value",
        wrong="a proposer uses the first value it receives",
        rule="P2c: use the value with the highest ballot in a quorum (Paxos Made Simple, 2.2)",
        replacements=((ProposerTable, "base_value_of", base_of_first),),
        plan=plans.lossy,
    ),
    mutant(
        name="paxos-accepted-by-one",
        wrong="a value counts as chosen after one accept",
        rule="a value is chosen once a majority has accepted it (Paxos Made Simple, 2.2)",
        replacements=((ProposerTable, "accept_quorum", lambda proposers, nodes: len(nodes) > 0),),
        plan=plans.lossy,
    ),
    mutant(
        name="paxos-skips-prepare",
        wrong="a proposer skips phase 1 without a promise for its ballot",
        rule="phase 1 is skipped only if the last accept carried the promise (CASPaxos, 2.2.1)",
        replacements=(
            (Acceptor, "promise_after", lambda acceptor, ballot, following: ballot),
            (ProposerTable, "may_cache_promise", always(True)),
        ),
        plan=plans.lossy,
    ),
    mutant(
        name="paxos-applies-again",
        wrong="a change from a failed round is retried although it took effect",
        rule="each change applies once, even if another proposer completes it (CASPaxos, 2.2)",
        replacements=((ProposerTable, "earlier_reply", always(None)),),
        plan=plans.lossy,
        trial="paxos",
    ),
    mutant(
        name="paxos-reads-the-highest",
        wrong="a read returns the newest value in a quorum, even if it is not chosen",
        rule="a value is learned once a majority has accepted it in one ballot (Paxos Made Simple, 2.3)",
        replacements=((Reads, "chosen_value", read_the_highest),),
        plan=plans.lossy,
    ),
    mutant(
        name="paxos-reads-from-one",
        wrong="a read returns the first acceptor's value",
        rule="a value is learned from a majority (Paxos Made Simple, 2.3)",
        replacements=((Reads, "chosen_value", lambda reads, reading: next(iter(reading.values.values()))),),
        plan=plans.lossy,
    ),
    mutant(
        name="paxos-false-refusal",
        wrong="a proposal that timed out is reported as rejected",
        rule="a proposed value may still be chosen (Paxos Made Simple, 2.2)",
        replacements=((PaxosCore, "may_have_happened", always(False)),),
        plan=short_deadlines,
    ),
    mutant(
        name="paxos-session-reads-unchosen",
        wrong="a session reads the nearest acceptor's value, even if it is not chosen",
        rule="monotonic reads (Terry 1994)",
        replacements=((Reads, "session_may_read", always(True)),),
        plan=plans.lossy,
        trial="paxos-sessions",
        per_second=150,
    ),
    removal_mutant(
        name="paxos-removes-at-majority",
        wrong="a tombstone is removed once a majority holds it",
        rule="every acceptor holds a tombstone before it is removed (CASPaxos, 3.1, step 2a)",
        replacements=((QuorumConfig, "has_everyone", QuorumConfig.has_quorum),),
    ),
    removal_mutant(
        name="paxos-removes-without-floor",
        wrong="an acceptor accepts delayed messages for a removed register",
        rule="messages from before a removal are rejected (CASPaxos, 3.1, step 2b)",
        replacements=(
            (AcceptorTable, "floor_after", lambda acceptors, ballot: acceptors.erased_ballot_floor),
        ),
    ),
    removal_mutant(
        name="paxos-removes-whatever-is-there",
        wrong="a register is removed although its tombstone was overwritten",
        rule="a register is removed only while it holds the tombstone (CASPaxos, 3.1, step 2d)",
        replacements=((AcceptorTable, "may_erase", always(True)),),
    ),
    removal_mutant(
        name="paxos-removes-undecided",
        wrong="a tombstone is removed while a proposer has an undecided change to the key",
        rule="proposers advance past a tombstone before it is removed (CASPaxos, 3.1, step 2b)",
        replacements=((ProposerTable, "has_no_undecided_write", always(True)),),
    ),
    mutant(
        name="paxos-one-quorum-while-moving",
        wrong="during a membership change, a majority of the new nodes alone decides",
        rule="both memberships must form quorums until all registers are copied (CASPaxos, 2.3)",
        replacements=(
            (QuorumConfig, "has_quorum", lambda electorate, nodes: majority(electorate.view.nodes, nodes)),
        ),
        plan=plans.moves,
        nodes=5,
    ),
    mutant(
        name="paxos-settles-at-once",
        wrong="a replica reports its registers as copied when the membership change starts",
        rule="every register is first rewritten in the new membership (CASPaxos, 2.3)",
        replacements=((PaxosCore, "settled", property(lambda core: core.current.epoch)),),
        plan=plans.moves,
        nodes=5,
    ),
    mutant(
        name="paxos-keeps-old-registers",
        wrong="a rejoining replica keeps its state from an earlier membership",
        rule="a joining replica takes part only after it has caught up (CASPaxos, 2.3)",
        replacements=((PaxosCore, "is_joining", always(False)),),
        plan=rejoins,
        trial="paxos-removals",
        nodes=4,
        duration_ms=4_000,
        per_second=150,
    ),
    mutant(
        name="paxos-keeps-promises-over-moves",
        wrong="promises from the old membership are used in the new one",
        rule="a promise counts only in the membership that gave it (CASPaxos, 2.3)",
        replacements=((ProposerTable, "forget_promises", always(None)),),
        plan=plans.moves,
        nodes=5,
        unaudited=None,
    ),
    mutant(
        name="paxos-listens-to-old-views",
        wrong="a replica accepts messages from an older view",
        rule="a replica rejects older configurations (Vertical Paxos, 2009)",
        replacements=((PaxosCore, "compare_epochs", always(0)),),
        plan=missed_membership_changes,
        nodes=5,
        per_second=150,
    ),
)
