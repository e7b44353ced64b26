"""Mutants of Raft quiescence (idle groups stop heartbeats), tested in a keyspace that idles between
commands.
"""

from collections.abc import Iterable
from functools import partial

from comity.protocols.raft import RaftCore
from comity.protocols.raft.elections import LEADER
from comity.protocols.raft.leader import RaftLeader
from comity.protocols.raft.quiescence import Quiescence
from comity.replica import SeededRng
from comity.replica.logged import LONG_AGO_NS
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import MS, FaultSeries, World, often, quick, world
from comity.simulator.settings import Fault, Settings

mutant = partial(Mutant, unaudited=RaftCore, nodes=3, duration_ms=8_000, per_second=12, trial="raft-quiet")
"""Builds a `Mutant` with this module's defaults."""

_original_end, _original_can_read = Quiescence.end, RaftLeader.can_read_under_lease


def wake_only_leader(self: Quiescence, now_ns: int, leader_alive: bool = True) -> None:
    """End quiescence on the leader only, never on a follower."""
    if self.elections.role is LEADER:
        _original_end(self, now_ns, leader_alive)


def forget_leader_contact(self: Quiescence, now_ns: int, leader_alive: bool = True) -> None:
    """Make a follower forget its last leader contact when the leader's node becomes unreachable."""
    if self.quiesced and not leader_alive:
        self.elections.leader_contact_ns = LONG_AGO_NS
    _original_end(self, now_ns, leader_alive)


def permanent_failure(stream: SeededRng, nodes: int, duration_ms: int) -> World:
    """Plan a run in which one node fails permanently."""
    rot = Fault(at_ms=duration_ms // 2 + stream.below(500), kind="rot", nodes=(1 + stream.below(nodes),))
    return Settings(), (rot,)


def _pause_and_isolate(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    node = (1 + stream.below(nodes),)
    return (
        Fault(at_ms=at_ms, kind="isolate", nodes=node, duration_ms=1_700),
        Fault(at_ms=at_ms + 50, kind="pause", nodes=node, duration_ms=700),
    )


paused_and_isolated = world(quick(), FaultSeries(2_500, 2_500, _pause_and_isolate))
"""A scenario in which a node is partitioned and paused, and resumes before it can learn what it missed."""

long_leases = world(
    quick(options={"lease_reads": True, "election_ns": 2_000 * MS, "election_max_ns": 2_100 * MS}),
    often("isolate-leader", 1_500, 2_500),
)
"""A scenario in which a partitioned leader's lease outlasts the failure detection."""


def brief_isolation(stream: SeededRng, nodes: int, duration_ms: int) -> World:
    """Plan a run in which a node is partitioned during the last commands, too briefly to be suspected."""
    last = Fault(at_ms=duration_ms - 120, kind="isolate", nodes=(1 + stream.below(nodes),), duration_ms=200)
    return quick(), (last,)


MUTANTS: tuple[Mutant, ...] = (
    mutant(
        name="quiet-sleeps-on",
        wrong="a quiesced follower keeps waiting for a dead leader",
        rule="a node failure wakes the groups that the node led",
        replacements=((Quiescence, "end", wake_only_leader),),
        plan=permanent_failure,
    ),
    mutant(
        name="quiet-leader-reads",
        wrong="a quiesced leader serves reads without a heartbeat round",
        rule="quiescence is not a lease (Raft thesis 6.4)",
        replacements=(
            (
                RaftLeader,
                "can_read_under_lease",
                lambda role, now_ns: role.quiescence.quiesced or _original_can_read(role, now_ns),
            ),
        ),
        plan=paused_and_isolated,
    ),
    mutant(
        name="quiet-votes-early",
        wrong="a quiesced follower votes while the leader's lease may be valid",
        rule="a follower grants no vote for an election timeout after a heartbeat (Raft thesis 6.4.1)",
        replacements=((Quiescence, "end", forget_leader_contact),),
        plan=long_leases,
    ),
    mutant(
        name="quiet-leaves-behind",
        wrong="a leader quiesces while a live follower lacks entries",
        rule="a leader quiesces only when all live followers have caught up",
        replacements=((Quiescence, "must_agree", always(False)),),
        plan=brief_isolation,
    ),
)
