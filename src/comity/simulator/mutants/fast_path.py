"""Mutants of the fast path, which repeats some of Raft's rules (see `comity.node.fast_path`)."""

from __future__ import annotations

import msgspec

from comity.node.fast_path.follower import Follower
from comity.node.runtime.turn import Envelope
from comity.protocols.raft.fast_path import StableLeader
from comity.protocols.raft.messages import Append
from comity.replica import SeededRng
from comity.simulator.mutants import plans
from comity.simulator.mutants.mutation import Mutant
from comity.simulator.mutants.plans import LEADERS_CUT_OFF, Plan, World, often, world
from comity.simulator.settings import Settings

_start_write, _append, _send_read_round = (
    Follower.start_write,
    StableLeader.append,
    StableLeader.send_read_round,
)
"""The original functions, which the mutants wrap."""


def on_fast_path(plan: Plan) -> Plan:
    """Return a fault plan like `plan` in which every event tries the fast path."""

    def planned(stream: SeededRng, nodes: int, duration_ms: int) -> World:
        settings, faults = plan(stream, nodes, duration_ms)
        return msgspec.structs.replace(settings, fast_path=1.0), faults

    return planned


def acknowledge_at_once(self: Follower, frame: bytes, released: list[tuple[int, Envelope]]) -> None:
    """Send the acknowledgement together with the WAL write."""
    _start_write(self, frame, released)
    self.broadcast((self.replica.leader,), self.acknowledgement)


def append_as_durable(self: StableLeader, now_ns: int, payload: bytes) -> tuple[bytes, Append]:
    """Count the leader's copy of a new entry at once."""
    appended = _append(self, now_ns, payload)
    self.own.match = self.log.last
    return appended


def confirm_own_round(self: StableLeader, now_ns: int) -> None:
    """Confirm a heartbeat round as soon as it is sent."""
    _send_read_round(self, now_ns)
    self.core.rounds.confirm(self.core.rounds.round)


MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="fast-ack-before-fsync",
        wrong="on the fast path, a follower acknowledges an entry that is not durable",
        rule="entries are durable before they are acknowledged (Raft paper, figure 2)",
        replacements=((Follower, "start_write", acknowledge_at_once),),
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
        replacements=((StableLeader, "append", append_as_durable),),
        plan=on_fast_path(plans.storm),
        nodes=3,
    ),
    Mutant(
        name="fast-unconfirmed-reads",
        wrong="on the fast path, a leader serves reads without confirming its leadership",
        rule="a read needs a heartbeat round or a lease (Raft thesis 6.4)",
        replacements=((StableLeader, "send_read_round", confirm_own_round),),
        plan=on_fast_path(world(Settings(options={"check_quorum": False}), LEADERS_CUT_OFF)),
        nodes=3,
    ),
)
