"""Mutants of the fast path, which repeats some of Raft's rules (see `comity.node.fast_path`)."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from comity.node.fast_path.follower import Follower
from comity.node.runtime.turn import Envelope
from comity.protocols.raft import RaftCore
from comity.protocols.raft.fast_path import StableFollower, StableLeader
from comity.protocols.raft.messages import Append, AppendReply, Heartbeat, HeartbeatReply
from comity.replica import NodeId, SeededRng
from comity.simulator.faults.write_bursts import WRITE_BURST
from comity.simulator.mutants import plans
from comity.simulator.mutants.mutation import Mutant
from comity.simulator.mutants.plans import LEADERS_CUT_OFF, MS, Plan, World, often, quick, world
from comity.simulator.settings import Delay, Fault, Settings

_start_write, _init, _append, _on_append_reply, _send_read_round, _on_appends, _on_heartbeat = (
    Follower.start_write,
    StableLeader.__init__,
    StableLeader.append,
    StableLeader.on_append_reply,
    StableLeader.send_read_round,
    StableFollower.on_appends,
    StableFollower.on_heartbeat,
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


def init_with_half_as_quorum(self: StableLeader, core: RaftCore) -> None:
    """Take half of an even number of voters for a majority."""
    _init(self, core)
    self._quorum_position = len(self._voters) // 2


def init_with_learners_as_voters(self: StableLeader, core: RaftCore) -> None:
    """Take a majority of all members for a quorum."""
    _init(self, core)
    self._voters = list(self.progress.values())
    self._quorum_position = (len(self._voters) - 1) // 2


def count_reply_of_any_term(
    self: StableLeader, now_ns: int, sender: NodeId, message: AppendReply
) -> bool | None:
    """Count an acknowledgement without looking at its term."""
    return _on_append_reply(self, now_ns, sender, msgspec.structs.replace(message, term=self.term))


def confirm_any_leader(
    self: StableFollower, now_ns: int, sender: NodeId, message: Heartbeat
) -> HeartbeatReply | None:
    """Acknowledge a heartbeat without looking at its sender or term."""
    reply = _on_heartbeat(self, now_ns, self.leader, msgspec.structs.replace(message, term=self.term))
    return reply and msgspec.structs.replace(reply, term=message.term)


def append_at_any_index(
    self: StableFollower, now_ns: int, sender: NodeId, messages: list[Append]
) -> list[bytes]:
    """Append the entries of a frame to the log, wherever they belong."""
    renumbered = [
        msgspec.structs.replace(message, previous_index=index)
        for index, message in enumerate(messages, self.log.last)
    ]
    return _on_appends(self, now_ns, sender, renumbered)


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
    Mutant(
        name="fast-half-commits",
        wrong="on the fast path, two of four voters commit an entry",
        rule="an entry is committed once a majority has it (Raft paper 5.3)",
        replacements=((StableLeader, "__init__", init_with_half_as_quorum),),
        plan=on_fast_path(world(quick())),
        nodes=4,
        duration_ms=1_000,
    ),
    Mutant(
        name="fast-learners-count",
        wrong="on the fast path, learners count towards the quorum of a commit",
        rule="only voters in the configuration count (Raft thesis 4.2.1)",
        replacements=((StableLeader, "__init__", init_with_learners_as_voters),),
        plan=on_fast_path(world(quick(), often("remove", 1_000, 0))),
        nodes=3,
        duration_ms=2_000,
    ),
    Mutant(
        name="fast-old-reply-counts",
        wrong="on the fast path, a leader counts an acknowledgement from an earlier term",
        rule="a message from an earlier term is ignored (Raft paper 5.1)",
        replacements=((StableLeader, "on_append_reply", count_reply_of_any_term),),
        plan=on_fast_path(leader_returns),
        delays=delay_replies_until_return,
        duration_ms=4_000,
        per_second=2,
    ),
    Mutant(
        name="fast-confirms-deposed-leader",
        wrong="on the fast path, a follower acknowledges the heartbeats of a deposed leader",
        rule="a request from an earlier term is rejected (Raft paper 5.1)",
        replacements=((StableFollower, "on_heartbeat", confirm_any_leader),),
        plan=on_fast_path(leader_deposed_unawares),
        delays=hide_new_term,
        nodes=3,
        duration_ms=1_000,
        per_second=150,
    ),
    Mutant(
        name="fast-joined-appends-unchecked",
        wrong="on the fast path, a follower stores delayed Appends that do not match its log",
        rule="an Append must match the entry before it (Raft paper 5.3)",
        replacements=((StableFollower, "on_appends", append_at_any_index),),
        plan=on_fast_path(
            world(quick(duplicate=0.2, options={"eager_commit": False}), often(WRITE_BURST, 100, 30))
        ),
        nodes=3,
        duration_ms=1_500,
        per_second=10,
    ),
)
