"""Tracking of which WAL records are durable, and of the messages that must wait for them."""

from typing import Any

from comity.replica.effects import Effects, NodeId, Outcome, Record, Reply, RequestId, Send
from comity.replica.report import HISTORY_EVENTS as HISTORY_EVENTS  # noqa: PLC0414
from comity.replica.report import DebugTrail as DebugTrail  # noqa: PLC0414


class DurabilityTracker:
    """Counts of the WAL records that this replica has written and synced since it started.

    The hard state (a term and vote, or a view) must be durable before any message is sent under it.
    """

    __slots__ = ("delays_acks", "effects", "hard_state_written", "held_ack", "history", "synced", "written")

    def __init__(self, effects: Effects, history: DebugTrail) -> None:
        self.effects = effects
        """The outputs of the current event-loop iteration. The replica replaces this object in each
        iteration, so its components get it from here.
        """
        self.history = history
        self.written = 0
        """The number of WAL records written since the replica started."""
        self.synced = 0
        """The number of written records that are durable. Never exceeds `written`."""
        self.hard_state_written = 0
        """The value that `synced` must reach for the latest hard state to be durable."""
        self.delays_acks = False
        """Whether the sender must wait, because too many entries are unapplied."""
        self.held_ack: Send | None = None

    def release_ack(self) -> None:
        """Stop delaying acknowledgements, and send the latest."""
        if self.held_ack is not None:
            self.effects.send_durable.append(self.held_ack)
        self.delays_acks, self.held_ack = False, None

    def acknowledge(self, peer: NodeId, reply: Any, is_durable: bool = False) -> None:
        """Send an acknowledgement of entries once they are durable, and the host has room for more."""
        if self.delays_acks:
            self.held_ack = Send(peer, reply)
        elif is_durable:
            self.send(peer, reply)
        else:
            self.effects.send_durable.append(Send(peer, reply))

    def write(self, record: Record) -> None:
        """Queue a record for the WAL."""
        self.effects.write.append(record)
        self.written += 1

    def write_hard_state(self, record: Record) -> None:
        """Queue the record of the hard state (term and vote, or view). `send` holds later messages until it
        is durable.
        """
        self.write(record)
        self.hard_state_written = self.written

    def hard_state_durable(self) -> bool:
        """Return True if the latest hard state would survive a crash."""
        return self.synced >= self.hard_state_written

    def send(self, peer: NodeId, message: Any) -> None:
        """Send a message as soon as the hard state is durable."""
        effects = self.effects
        lane = effects.send if self.synced >= self.hard_state_written else effects.send_durable
        lane.append(Send(peer, message))

    def send_durable(self, peer: NodeId, message: Any) -> None:
        """Send a message once all records written so far are durable."""
        self.effects.send_durable.append(Send(peer, message))

    def reply(self, request: RequestId, outcome: Outcome) -> None:
        """Reply to a local request."""
        self.effects.reply.append(Reply(request, outcome))

    def flaw(self) -> str:
        """Describe a violated invariant of the counters, or return ""."""
        if not 0 <= self.synced <= self.written or self.hard_state_written > self.written:
            return (
                f"the durable record {self.synced} or hard state {self.hard_state_written} "
                f"is outside the {self.written} written records"
            )
        return ""
