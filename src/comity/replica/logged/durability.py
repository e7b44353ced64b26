"""The books of a replica's disk, and what may be said before something is durable there."""

from __future__ import annotations

from collections import deque
from typing import Any

from comity.replica.effects import Effects, NodeId, Record, Send
from comity.replica.errors import Contradiction, InvariantBroken

HISTORY_EVENTS = 40


class DebugTrail:
    """The last events of one replica, for the report of a broken invariant."""

    def __init__(self, owner: str) -> None:
        self.owner = owner
        self.latest: deque[tuple[Any, ...]] = deque(maxlen=HISTORY_EVENTS)

    def remember(self, *event: Any) -> None:
        """Keep an event."""
        self.latest.append(event)

    def events(self) -> tuple[str, ...]:
        """The last events, oldest first."""
        return tuple(" ".join(map(str, event)) for event in self.latest)

    def broken(self, what: str) -> InvariantBroken:
        """The error to raise where an invariant does not hold."""
        return InvariantBroken(f"{self.owner}: {what}", self.events())

    def contradicted(self, what: str) -> Contradiction:
        """The error to raise where a peer speaks of other committed entries than there are here."""
        return Contradiction(f"{self.owner}: {what}", self.events())


class DurabilityTracker:
    """What this replica has written since its start, and how much of that is durable.

    Its hard state is what it must not forget before it says anything under it: a term and a vote, or a view.
    """

    __slots__ = ("effects", "hard_state_written", "history", "synced", "written")

    def __init__(self, effects: Effects, history: DebugTrail) -> None:
        self.effects = effects
        """What this turn asks of the host. The core begins a new set each turn, and parts look for it
        here."""
        self.history = history
        self.written = 0
        """Records written since the start."""
        self.synced = 0
        """Of these, how many are durable."""
        self.hard_state_written = 0
        """The value of `written` that makes the hard state durable."""

    def write(self, record: Record) -> None:
        """Write one record."""
        self.effects.write.append(record)
        self.written += 1

    def write_hard_state(self, record: Record) -> None:
        """Write the hard state. Messages wait until it is durable."""
        self.write(record)
        self.hard_state_written = self.written

    def hard_state_durable(self) -> bool:
        """Whether a crash would leave the hard state as it is."""
        return self.synced >= self.hard_state_written

    def send(self, peer: NodeId, message: Any) -> None:
        """Say something that depends on the hard state and on nothing else that must be durable."""
        effects = self.effects
        lane = effects.send if self.synced >= self.hard_state_written else effects.send_durable
        lane.append(Send(peer, message))

    def send_durable(self, peer: NodeId, message: Any) -> None:
        """Say something that depends on all that was written so far."""
        self.effects.send_durable.append(Send(peer, message))

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        if not 0 <= self.synced <= self.written or self.hard_state_written > self.written:
            return f"{self.synced} durable, {self.hard_state_written} hard state, of {self.written} written"
        return ""
