"""Mutants of the fast path, which repeats some of Raft's rules (see `comity.node.fast_path`)."""

from __future__ import annotations

import msgspec

from comity.node.fast_path.follower import Follower
from comity.node.runtime.turn import Turn
from comity.protocols.raft import RaftCore, fast_path
from comity.protocols.raft.messages import Append, Message
from comity.replica import NodeId, SeededRng
from comity.simulator.mutants import plans
from comity.simulator.mutants.mutation import Mutant
from comity.simulator.mutants.plans import LEADERS_CUT_OFF, Plan, World, often, world
from comity.simulator.settings import Settings

_receive, _append, _send_read_round = Follower.receive, fast_path.append, fast_path.send_read_round
"""The original functions, which the mutants wrap."""


def on_fast_path(plan: Plan) -> Plan:
    """Return a fault plan like `plan` in which every event tries the fast path."""

    def planned(stream: SeededRng, nodes: int, duration_ms: int) -> World:
        settings, faults = plan(stream, nodes, duration_ms)
        return msgspec.structs.replace(settings, fast_path=1.0), faults

    return planned


def acknowledge_at_once(self: Follower, peer: NodeId, message: Message) -> Turn | None:
    """Send the acknowledgement together with the WAL write."""
    turn = _receive(self, peer, message)
    if turn is not None and turn.wal_write is not None:
        turn.frames.append((peer, [self.acknowledgement]))
    return turn


def append_as_durable(core: RaftCore, now_ns: int, payload: bytes) -> tuple[bytes, Append]:
    """Count the leader's copy of a new entry at once."""
    appended = _append(core, now_ns, payload)
    core.followers.progress[core.node].match = core.log.last
    return appended


def confirm_own_round(core: RaftCore, now_ns: int) -> None:
    """Confirm a heartbeat round as soon as it is sent."""
    _send_read_round(core, now_ns)
    core.rounds.confirm(core.rounds.round)


MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="fast-ack-before-fsync",
        wrong="on the fast path, a follower acknowledges an entry that is not durable",
        rule="entries are durable before they are acknowledged (Raft paper, figure 2)",
        replacements=((Follower, "receive", acknowledge_at_once),),
        plan=on_fast_path(
            world(Settings(fsync_us=(500, 60_000)), often("crash-all crash-all crash", 400, 5, 20))
        ),
        per_second=25,
        nodes=3,
    ),
    Mutant(
        name="fast-own-ack-before-fsync",
        wrong="on the fast path, a leader counts its own copy before it is durable",
        rule="a leader counts its own copy only after fsync (Raft thesis 10.2.1)",
        replacements=((fast_path, "append", append_as_durable),),
        plan=on_fast_path(plans.storm),
        nodes=3,
    ),
    Mutant(
        name="fast-unconfirmed-reads",
        wrong="on the fast path, a leader serves reads without confirming its leadership",
        rule="a read needs a heartbeat round or a lease (Raft thesis 6.4)",
        replacements=((fast_path, "send_read_round", confirm_own_round),),
        plan=on_fast_path(world(Settings(options={"check_quorum": False}), LEADERS_CUT_OFF)),
        nodes=3,
    ),
)
