"""Mutants of primary-backup replication."""

from collections.abc import Iterable
from functools import partial
from typing import Any

from comity.protocols.primary_backup import PrimaryBackupCore
from comity.protocols.primary_backup.backup import Backup
from comity.protocols.primary_backup.histories import IncomingHistory
from comity.protocols.primary_backup.joining import Joining
from comity.protocols.primary_backup.messages import Append, AppendReply, Heartbeat, HeartbeatReply
from comity.protocols.primary_backup.options import LEASE
from comity.protocols.primary_backup.primary import Primary
from comity.protocols.primary_backup.records import hard_state_record
from comity.protocols.primary_backup.terms import make_term
from comity.protocols.primary_backup.view_state import ViewState
from comity.replica import NodeId, SeededRng, View
from comity.replica.logged import LONG_AGO_NS
from comity.simulator.mutants import plans
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import EXPULSIONS, FaultSeries, often, quick, world
from comity.simulator.mutants.raft import TruncatingLog
from comity.simulator.settings import Fault, Settings

mutant = partial(
    Mutant,
    protocol="primary-backup",
    trial="primary-backup-registers",
    unaudited=PrimaryBackupCore,
    nodes=3,
    duration_ms=4_000,
    per_second=100,
)
"""Builds a `Mutant` with this protocol's defaults."""

_admits, _write = PrimaryBackupCore.admits_message, ViewState.write_hard_state
"""The original methods, which the mutants wrap."""


def acknowledge_old_epochs(self: PrimaryBackupCore, now_ns: int, sender: NodeId, message: Any) -> bool:
    """Acknowledge entries from the primary of an older epoch, without storing them."""
    if self.view_state.is_from_older_epoch(message.term) and isinstance(message, Append):
        self.disk.send(sender, AppendReply(message.term, message.previous_index + len(message.entries)))
        return False
    return _admits(self, now_ns, sender, message)


def confirm_old_epochs(self: PrimaryBackupCore, now_ns: int, sender: NodeId, message: Any) -> bool:
    """Confirm the heartbeat rounds of the primary of an older epoch."""
    if self.view_state.is_from_older_epoch(message.term) and isinstance(message, Heartbeat):
        if message.round:
            self.disk.send(sender, HeartbeatReply(message.term, message.round, 0))
        return False
    return _admits(self, now_ns, sender, message)


def match_of_majority(self: Primary) -> int:
    """Commit at the median match index instead of the minimum."""
    matches = sorted(
        [self.own_match(), *(peer.match for peer in self.joining.required_backups)], reverse=True
    )
    return matches[len(matches) // 2]


def write_first_nodes(self: ViewState) -> None:
    """Persist the current epoch with the members of epoch 1.

    Forgetting the epoch entirely would be harmless: a log with entries of that epoch is rejected on restart,
    and without such entries nothing was committed in it, since every member must acknowledge.
    """
    _write(self)
    self.disk.effects.write[-1] = hard_state_record(self.term, View(self.epoch, (1, 2, 3)), ())


def has_whole_lease(self: Primary, now_ns: int) -> bool:
    """Use the full lease duration, with no margin for clock drift."""
    lasts = now_ns < self.rounds.sent_ns(self.confirmed_round()) + self.options.lease_ns
    return self.options.reads == LEASE and lasts


def truncate_applied(self: IncomingHistory, message: Append, index: int) -> None:
    """Truncate diverged entries that were already applied, without resetting the state machine."""
    self.log.commit = max(index - 1, self.log.base)
    if self.log.commit < self.log.last:
        self.log.give_up(self.log.commit + 1)


def _crash_before_rejoin(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    """Make the controller consider a node dead, and crash all nodes at about the time that this ends."""
    lasting = 300 + stream.below(300)
    crash_ms = at_ms + lasting + 20 - stream.below(150)
    return (
        Fault(at_ms=at_ms, kind="suspect", nodes=(stream.pick((1, 1, 2)),), duration_ms=lasting),
        Fault(at_ms=crash_ms, kind="crash-all", duration_ms=stream.pick((1, 20))),
    )


crashes_before_rejoin = world(Settings(), FaultSeries(1200, 1600, _crash_before_rejoin))
"""A scenario in which all nodes crash and restart just before a removed node can rejoin."""

laggards = world(
    Settings(
        latency_us=2000,
        jitter_us=1000,
        loss=0.2,
        options={"max_append_bytes": 100, "max_inflight_messages": 1},
    ),
    often("suspect mistrust depose depose freeze-links", 200, 20, 250, 500),
)
"""A scenario with small messages over slow, lossy links, in which a joiner lags and soon becomes the only
member.
"""

late_view_changes = world(Settings(jitter_us=100, replicas=3), often("mislead", 600, 500))
"""A scenario with three replicas on five nodes, in which the primary is the last to learn of its removal."""


def _abandon(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    """Suspect node 1 or 2 briefly, cut the links between them, and then suspect the primary."""
    cut_ms = at_ms + stream.between(150, 600)
    left_ms = cut_ms + stream.between(50, 400)
    return (
        Fault(at_ms=at_ms, kind="suspect", nodes=(1 + stream.below(2),), duration_ms=120),
        Fault(at_ms=cut_ms, kind="freeze-links", nodes=(1, 2), duration_ms=800),
        Fault(at_ms=left_ms, kind="mistrust", nodes=(1,), duration_ms=400),
    )


abandoned = world(Settings(replicas=2), FaultSeries(1500, 1700, _abandon))
"""A scenario with two replicas, in which one has just rejoined when it loses contact and the other is
removed.
"""

MUTANTS: tuple[Mutant, ...] = (
    mutant(
        name="primary-backup-acks-old-epochs",
        wrong="a backup acknowledges entries from a deposed primary",
        rule="a replica rejects lower ballots (Vertical Paxos, 2009)",
        replacements=((PrimaryBackupCore, "admits_message", acknowledge_old_epochs),),
        plan=late_view_changes,
        nodes=5,
        per_second=200,
    ),
    mutant(
        name="primary-backup-confirms-old-epochs",
        wrong="a backup confirms reads for a deposed primary",
        rule="a replica rejects lower ballots (Vertical Paxos, 2009)",
        replacements=((PrimaryBackupCore, "admits_message", confirm_old_epochs),),
        plan=world(quick(options={"reads": "confirm"}), EXPULSIONS),
        duration_ms=5_000,
        per_second=150,
    ),
    mutant(
        name="primary-backup-ack-before-fsync",
        wrong="a backup acknowledges entries before they are durable",
        rule="every member stores a write before it is acknowledged (Alsberg & Day 1976)",
        replacements=((Backup, "acknowledge", lambda self, primary, reply: self.disk.send(primary, reply)),),
        plan=plans.bounces,
    ),
    mutant(
        name="primary-backup-own-ack-before-fsync",
        wrong="a primary counts its own copy before it is durable",
        rule="every member stores a write before it is acknowledged (Alsberg & Day 1976)",
        replacements=((Primary, "own_match", lambda primary: primary.log.last),),
        plan=plans.bounces,
    ),
    mutant(
        name="primary-backup-commits-alone",
        wrong="a synchronous primary acknowledges a write before its backups have it",
        rule="the write quorum is all members (Vertical Paxos, 2009)",
        replacements=((Primary, "quorum_match", Primary.own_match),),
        plan=plans.false_suspicions,
    ),
    mutant(
        name="primary-backup-commits-with-majority",
        wrong="a synchronous primary acknowledges a write once a majority has it",
        rule="the write quorum is all members, so any can be promoted (Vertical Paxos, 2009)",
        replacements=((Primary, "quorum_match", match_of_majority),),
        plan=plans.false_suspicions,
    ),
    mutant(
        name="primary-backup-starts-not-numbered",
        wrong="a restarted primary reuses the entry numbers of its epoch",
        rule="each ballot belongs to one run of one primary (Vertical Paxos, 2009)",
        replacements=((ViewState, "next_term", lambda adopted: make_term(adopted.epoch, 1)),),
        plan=plans.bounces,
    ),
    mutant(
        name="primary-backup-view-not-persisted",
        wrong="a replica forgets the members of its view when it crashes",
        rule="a view is durable before any message is sent in it (Vertical Paxos, 2009)",
        replacements=((ViewState, "write_hard_state", write_first_nodes),),
        plan=crashes_before_rejoin,
        per_second=150,
    ),
    mutant(
        name="primary-backup-reads-before-own-entry",
        wrong="a new primary serves reads before it has committed an entry",
        rule="a view is activated before it serves (Vertical Paxos, 2009)",
        replacements=((Primary, "may_serve_reads", always(True)),),
        plan=plans.false_suspicions,
    ),
    mutant(
        name="primary-backup-reads-unconfirmed",
        wrong="a primary serves reads without checking whether it was deposed",
        rule="a read needs a round of all members, or a lease (PacificA, 2008)",
        replacements=((Primary, "can_read_locally", lambda primary, now_ns: primary.may_serve_reads()),),
        plan=world(quick(options={"reads": "confirm"}), EXPULSIONS),
        duration_ms=5_000,
        per_second=150,
    ),
    mutant(
        name="primary-backup-lease-ignores-drift",
        wrong="the lease does not allow for clock drift",
        rule="the primary's lease ends before the backups' grace period (PacificA, 2008)",
        replacements=((Primary, "has_lease", has_whole_lease),),
        plan=plans.bad_clocks,
        duration_ms=5_000,
        per_second=150,
    ),
    mutant(
        name="primary-backup-breaks-its-promise",
        wrong="a new primary commits while the old one still holds a read lease",
        rule="a backup waits out the lease that it granted (PacificA, 2008)",
        replacements=((Primary, "commits_blocked_until_ns", always(LONG_AGO_NS)),),
        plan=plans.leases,
        duration_ms=5_000,
        per_second=150,
    ),
    mutant(
        name="primary-backup-joiner-declared-early",
        wrong="a joining node is reported as caught up while it lacks committed entries",
        rule="state is transferred before a configuration is complete (Vertical Paxos, 2009)",
        replacements=((Joining, "is_caught_up", always(True)),),
        plan=laggards,
        per_second=150,
    ),
    mutant(
        name="primary-backup-joiner-not-counted",
        wrong="commits do not wait for a joining node that was declared caught up",
        rule="every promotable replica holds all committed entries (Vertical Paxos, 2009)",
        replacements=((Joining, "required_nodes", lambda joining: set(joining.view_state.view.nodes)),),
        plan=abandoned,
        duration_ms=5_000,
        per_second=200,
    ),
    mutant(
        name="primary-backup-takes-back-what-it-applied",
        wrong="a diverged asynchronous replica truncates entries that it has already applied",
        rule="a replica that applied diverged entries is reset from a snapshot",
        replacements=((IncomingHistory, "diverge", truncate_applied),),
        plan=plans.false_suspicions,
        trial="primary-backup-async",
        per_second=150,
    ),
    mutant(
        name="primary-backup-loses-without-bound",
        wrong="an asynchronous primary accepts writes regardless of replication lag",
        rule="a failover loses no more writes than the configured limit",
        replacements=((Primary, "loss_limit_reason", always("")),),
        plan=world(quick(), EXPULSIONS),
        trial="primary-backup-loss",
        duration_ms=5_000,
        per_second=200,
    ),
    mutant(
        name="primary-backup-truncates-matched",
        wrong="a delayed Append truncates entries that match",
        rule="only conflicting entries are truncated",
        replacements=((PrimaryBackupCore, "log_type", TruncatingLog),),
        plan=plans.lossy_false_suspicions,
    ),
    mutant(
        name="primary-backup-commit-beyond-match",
        wrong="a backup commits entries without checking that its log matches",
        rule="an entry is committed only when all members hold it (Vertical Paxos, 2009)",
        replacements=(
            (Backup, "matched_commit_index", lambda backup: min(backup.reported_commit, backup.log.last)),
        ),
        plan=plans.lossy_false_suspicions,
    ),
)
