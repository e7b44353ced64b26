"""Mutants of chain replication."""

from collections.abc import Callable, Iterable
from functools import partial

from msgspec.structs import replace

from comity.protocols.chain import ChainCore
from comity.protocols.chain.commits import Commits
from comity.protocols.chain.leases import Leases
from comity.protocols.chain.messages import Heartbeat
from comity.protocols.chain.options import LEASE, ChainOptions
from comity.protocols.chain.position import Chain
from comity.protocols.chain.reads import Reads
from comity.protocols.chain.records import view_record
from comity.replica import NodeId, SeededRng, View
from comity.replica.logged import LONG_AGO_NS, Progress
from comity.simulator.mutants import plans
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import (
    EXPULSIONS,
    LONG_LEASE_OPTIONS,
    MS,
    FaultSeries,
    World,
    quick,
    world,
)
from comity.simulator.mutants.raft import TruncatingLog
from comity.simulator.settings import Fault, Settings

mutant = partial(
    Mutant,
    protocol="chain",
    trial="chain-registers",
    unaudited=ChainCore,
    nodes=3,
    duration_ms=4_000,
    per_second=100,
)
"""Builds a `Mutant` with this protocol's defaults."""

_original_write_view = Chain.write_view


def caught_up_to_local_commit(self: ChainCore, now_ns: int, peer: Progress) -> bool:
    """Count a joiner as caught up at the local commit index, even if that index may be stale."""
    return not self.leases.fenced(now_ns) and peer.match >= self.log.commit


def only_the_tail(self: Chain) -> tuple[NodeId, ...]:
    """Confirm the view with the tail only, instead of with all members."""
    return () if self.position.is_tail else (self.position.tail,)


def count_from_receipt(self: Leases, sender: NodeId, message: Heartbeat) -> None:
    """Start a lease from the latest heartbeat sent, instead of the one that was acknowledged."""
    echoed = any(echo.node == self.chain.node for echo in message.echoes)
    if echoed and self.sent_heartbeats:
        self.grants_received_ns[sender] = self.sent_heartbeats[-1][1]
    self.renew()


def commit_without_match(self: Commits) -> None:
    """Commit up to the announced index without checking that the local log matches."""
    index = min(self.reported_commit, self.log.durable)
    if index > self.log.commit and not self.incoming.installing:
        self.log.matched = max(self.log.matched, index)
        self.commit_to(index)


def write_first_view(self: Chain) -> None:
    """Persist the initial view instead of the current one."""
    _original_write_view(self)
    self.disk.effects.write[-1] = view_record(View(1, (1, 2, 3)))


def _delay_lease_grants(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    node = 1 + stream.below(nodes)
    for other in range(1, nodes + 1):
        if other != node:
            yield Fault(at_ms=at_ms, kind="slow-link", nodes=(other, node), duration_ms=700, amount=300)
    yield Fault(at_ms=at_ms + 450, kind="banish", nodes=(node,), duration_ms=2500)


delayed_lease_grants = world(
    Settings(latency_us=1500, jitter_us=100, fsync_us=(150, 500), options=LONG_LEASE_OPTIONS),
    FaultSeries(3000, 3600, _delay_lease_grants),
)
"""A scenario in which a partitioned replica keeps receiving lease grants that were sent long before."""


def _restart_grantors(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    node = 1 + stream.below(nodes)
    yield Fault(at_ms=at_ms, kind="banish", nodes=(node,), duration_ms=2500)
    for other in range(1, nodes + 1):
        if other != node:
            crash_ms = at_ms + 100 + stream.below(300)
            yield Fault(at_ms=crash_ms, kind="crash", nodes=(other,), duration_ms=3)


grantor_restarts = world(
    quick(options={**LONG_LEASE_OPTIONS, "lease_ns": 3000 * MS}), FaultSeries(3000, 3600, _restart_grantors)
)
"""A scenario in which one replica is partitioned while the others crash and restart at once."""


def _split_off(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    pair = tuple(sorted(stream.shuffled(list(range(1, nodes + 1)))[:2]))
    return (Fault(at_ms=at_ms, kind=kind, nodes=pair, duration_ms=1200) for kind in ("split", "suspect"))


split_off = world(quick(options={"reads": "confirm"}), FaultSeries(1800, 2100, _split_off))
"""A scenario in which two replicas are partitioned together and removed from the view."""


def commit_known_only_to_tail(stream: SeededRng, nodes: int, duration_ms: int) -> World:
    """Plan a run in which only the chain's tail learns of a commit.

    Then all members except a newly joined node are removed from the view.
    """
    at_ms = 1200 + stream.below(400)
    lost_ms = at_ms + 50 + stream.below(300)
    faults = (
        Fault(at_ms=400, kind="suspect", nodes=(4,), duration_ms=lost_ms - 400),
        *(Fault(at_ms=at_ms, kind="one-way", nodes=(3, other), duration_ms=3500) for other in (1, 2, 5)),
        Fault(at_ms=lost_ms, kind="banish", nodes=(3,), duration_ms=3000),
        Fault(at_ms=lost_ms, kind="isolate", nodes=(1,), duration_ms=3000),
        Fault(at_ms=lost_ms + 700 + stream.below(600), kind="suspect", nodes=(1, 2), duration_ms=2500),
    )
    return quick(options={"reads": "confirm"}, replicas=4), faults


def _with_leases(plan: Callable[[SeededRng, int, int], World]) -> Callable[[SeededRng, int, int], World]:
    """Return a scenario with lease reads. They take no round trip, which could hide a replica's lag."""

    def leased(stream: SeededRng, nodes: int, duration_ms: int) -> World:
        settings, faults = plan(stream, nodes, duration_ms)
        return replace(settings, options={**settings.options, "reads": "lease"}), faults

    return leased


MUTANTS: tuple[Mutant, ...] = (
    mutant(
        name="chain-forwards-before-fsync",
        wrong="a replica forwards entries before they are durable",
        rule="each log is a prefix of its predecessor's, even after a crash (van Renesse 2004, 3.1)",
        replacements=((ChainCore, "forward_limit", lambda core: core.log.matched),),
        plan=_with_leases(plans.bounces),
    ),
    mutant(
        name="chain-acks-before-fsync",
        wrong="the tail acknowledges entries before they are durable",
        rule="acknowledged entries are durable on every replica (van Renesse 2004, 3)",
        replacements=((Commits, "own_match", lambda commits: commits.log.matched),),
        plan=_with_leases(plans.bounces),
    ),
    mutant(
        name="chain-joiner-not-counted",
        wrong="commits do not wait for a joining node that was reported as caught up",
        rule="a node holds all committed entries before it joins the chain (van Renesse 2004, 3.1)",
        replacements=((Commits, "committable_index", Commits.own_match),),
        plan=_with_leases(plans.lossy_false_suspicions),
    ),
    mutant(
        name="chain-joiner-counts-early",
        wrong="a joining node is reported as caught up while it lacks committed entries",
        rule="the new tail has all entries of the old tail (van Renesse 2004, 3.1)",
        replacements=((ChainCore, "may_require_for_commits", always(True)),),
        plan=_with_leases(plans.false_suspicions),
    ),
    mutant(
        name="chain-joiner-counts-unknowing",
        wrong="a tail that does not know the commit index reports a joining node as caught up",
        rule="the new tail has all entries of the old tail (van Renesse 2004, 3.1)",
        replacements=((ChainCore, "may_require_for_commits", caught_up_to_local_commit),),
        plan=commit_known_only_to_tail,
        nodes=5,
        duration_ms=5_000,
        per_second=200,
    ),
    mutant(
        name="chain-dirty-reads",
        wrong="a replica serves a read while a newer version of the key may be committed",
        rule="a read of a dirty key queries the tail (CRAQ 2.3)",
        replacements=((Reads, "is_clean", always(True)),),
        plan=_with_leases(plans.false_suspicions),
    ),
    mutant(
        name="chain-tail-too-soon",
        wrong="a new tail serves reads before it knows the commit index",
        rule="a new tail first commits the entries it holds (van Renesse 2004, 3.1)",
        replacements=((Commits, "knows_commit", lambda commits: commits.chain.position.is_tail),),
        plan=_with_leases(plans.false_suspicions),
    ),
    mutant(
        name="chain-serves-when-cut-out",
        wrong="a replica that was removed from the chain keeps serving reads",
        rule="reads are served only in the current view (CRAQ 2.3)",
        replacements=((Reads, "has_lease", lambda reads, now_ns: reads.chain.position.in_chain),),
        plan=world(quick(options={"reads": "confirm"}), EXPULSIONS),
    ),
    mutant(
        name="chain-trusts-the-tail-alone",
        wrong="a replica confirms its view with the tail alone",
        rule="the tail and the reading replica may both have been removed",
        replacements=((Chain, "lease_grantors", only_the_tail),),
        plan=split_off,
        nodes=5,
        duration_ms=5_000,
        per_second=150,
    ),
    mutant(
        name="chain-no-fence",
        wrong="a new view commits while a removed replica still holds a read lease",
        rule="leases are honoured until they expire",
        replacements=((Leases, "fence_for", always(LONG_AGO_NS)),),
        plan=plans.leases,
    ),
    mutant(
        name="chain-lease-ignores-drift",
        wrong="replicas wait out a lease without allowing for clock drift",
        rule="a lease binds until it has expired on the slowest clock",
        replacements=(
            (
                ChainOptions,
                "lease_wait_ns",
                property(lambda options: options.lease_ns if options.reads == LEASE else 0),
            ),
        ),
        plan=plans.bad_clocks,
        duration_ms=6_000,
        per_second=200,
    ),
    mutant(
        name="chain-lease-from-receipt",
        wrong="a lease starts when the grant arrives, not when it was requested",
        rule="a lease starts when its heartbeat was sent",
        replacements=((Leases, "accept_grant", count_from_receipt),),
        plan=delayed_lease_grants,
        duration_ms=6_000,
        per_second=200,
    ),
    mutant(
        name="chain-forgets-promises",
        wrong="a replica forgets the leases it granted when it crashes",
        rule="a restarted replica waits as if it had just granted a lease",
        replacements=((Leases, "fence_after_restart", always(LONG_AGO_NS)),),
        plan=grantor_restarts,
        duration_ms=6_000,
        per_second=150,
    ),
    mutant(
        name="chain-hears-other-epochs",
        wrong="a replica accepts messages from other epochs",
        rule="only members of the current epoch take part (van Renesse 2004, 3.1)",
        replacements=((ChainCore, "accepts_epoch", always(True)),),
        plan=_with_leases(plans.lossy_false_suspicions),
    ),
    mutant(
        name="chain-matches-across-epochs",
        wrong="entries left from an old epoch are assumed to match the head's",
        rule="each log is a prefix of its predecessor's (van Renesse 2004, 3.1)",
        replacements=((Commits, "recovered_match", lambda commits: commits.log.last),),
        plan=_with_leases(plans.bounces),
    ),
    mutant(
        name="chain-truncates-matched",
        wrong="a delayed Append truncates entries that match",
        rule="sent entries are kept until acknowledged (van Renesse 2004, 3.1)",
        replacements=((ChainCore, "log_type", TruncatingLog),),
        plan=_with_leases(plans.lossy_false_suspicions),
    ),
    mutant(
        name="chain-commit-beyond-match",
        wrong="a replica commits entries without checking that its log matches",
        rule="only a prefix of the predecessor's log is committed (van Renesse 2004, 3.1)",
        replacements=((Commits, "follow_commit", commit_without_match),),
        plan=_with_leases(plans.lossy_false_suspicions),
    ),
    mutant(
        name="chain-forgets-its-view",
        wrong="a replica forgets its epoch when it crashes",
        rule="an epoch is durable before any message is sent in it",
        replacements=((Chain, "write_view", write_first_view),),
        plan=_with_leases(plans.bounces),
    ),
)
