"""What has happened at this node, and in which order with what has happened at others.

An event has a hybrid logical time (`comity.clocks.hybrid`), and the first frame that leaves for a peer after
it brings that time along. So whatever another node notes because of what it has heard comes later than its
cause, also where the clocks of the two differ.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator
from typing import Protocol

from comity.clocks import HybridTime
from comity.node.runtime.messages import KIND_TIME, Event, EventTime, encode
from comity.node.runtime.turn import Envelope
from comity.observe.log import EventRateLimiter, level_of

KEPT = 1000
"""Events that a node remembers."""
MOST_FIELDS, MOST_CHARACTERS = 16, 300
"""Of each event."""
MOST_AHEAD_NS = 10_000_000_000
"""A clock that is further ahead is not followed: one that is wrong would lead all others astray."""
AHEAD = "the clock of a peer is far ahead"


class Clocks(Protocol):
    """What time it is."""

    now_ns: int
    wall_ms: int


class EventRecorder:
    """Those of one node. further: who is told of each as well."""

    def __init__(self, node: int, clocks: Clocks, further: Callable[..., None]) -> None:
        self.node = node
        self.kept: deque[Event] = deque(maxlen=KEPT)
        self.newest = 0
        """The time of the last event that this node knows of, anywhere."""
        self.untold = False
        """Whether some peer may not have heard of it."""
        self._told: dict[int, int] = {}
        self._clocks = clocks
        self._further = further
        self._restraint = EventRateLimiter()

    def note(self, event: str, **fields: object) -> None:
        """Something has happened."""
        self._further(event, **fields)
        passes, missed = self._restraint.admit(event, self._clocks.now_ns)
        if not passes:
            return
        if missed:
            fields["held_back"] = missed
        time = HybridTime.unpack(self.newest).tick(self._clocks.wall_ms * 1_000_000)
        self.newest, self.untold = time.pack(), True
        said = {name: _shown(value) for name, value in list(fields.items())[:MOST_FIELDS]}
        self.kept.append(Event(self.newest, self.node, level_of(event, fields), event, said))

    def since(self, time: int) -> list[Event]:
        """Those that came later, the oldest first."""
        return list(reversed(list(_later(self.kept, time))))

    def announce(self, frames: dict[int, list[Envelope]], peers: Collection[int]) -> None:
        """Put the time of the last event before what leaves for peers that have not heard of it."""
        for peer, envelopes in frames.items():
            if self._told.get(peer) != self.newest:
                self._told[peer] = self.newest
                envelopes.insert(0, (0, KIND_TIME, encode(EventTime(self.newest))))
                self.untold = any(self._told.get(peer) != self.newest for peer in peers)

    def on_time(self, peer: int, number: int, message: EventTime) -> None:
        """What a peer says next may be the consequence of an event of that time."""
        at_ns = message.at
        if at_ns <= self.newest:
            return
        ahead_ns = at_ns - self._clocks.wall_ms * 1_000_000
        if ahead_ns > MOST_AHEAD_NS:
            self.note(AHEAD, peer=peer, ahead_s=ahead_ns // 1_000_000_000)
            return
        self.newest, self.untold = at_ns, True
        self._told[peer] = at_ns


def _later(kept: deque[Event], time: int) -> Iterator[Event]:
    for event in reversed(kept):
        if event.at <= time:
            return
        yield event


def _shown(value: object) -> bool | int | float | str:
    """What is kept of a field: whatever it is, it can be told to others, also as JSON, and is not long."""
    if isinstance(value, int | float) and abs(value) < 1 << 53:
        return value
    text = value if isinstance(value, str) else repr(value)
    text = text[: MOST_CHARACTERS + 1].encode("utf-8", "backslashreplace").decode()
    return text if len(text) <= MOST_CHARACTERS else text[:MOST_CHARACTERS] + "..."
