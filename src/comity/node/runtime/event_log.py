"""A node's recent log events, with timestamps that order them causally across the cluster.

Each event gets a hybrid logical time (`comity.clocks.hybrid`), which the next frame to each peer carries. An
event caused by that frame therefore sorts after its cause, even if the two nodes' clocks differ.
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
"""The number of recent events that a node keeps in memory."""
MOST_FIELDS, MOST_CHARACTERS = 16, 300
"""The limits on the fields of one event, and on the length of each."""
MOST_AHEAD_NS = 10_000_000_000
"""A peer's time that is further ahead is ignored, so that one wrong clock does not drag all others along."""
AHEAD = "the clock of a peer is far ahead"


class Clocks(Protocol):
    """A source of monotonic and Unix time."""

    now_ns: int
    wall_ms: int


class EventRecorder:
    """A ring buffer of one node's events. Every event is also passed to a sink, such as the log file."""

    def __init__(self, node: int, clocks: Clocks, further: Callable[..., None]) -> None:
        self.node = node
        self.kept: deque[Event] = deque(maxlen=KEPT)
        self.newest = 0
        """The hybrid time of the latest event that this node knows of, on any node."""
        self.untold = False
        """Whether some peer may not have received `newest` yet."""
        self._told: dict[int, int] = {}
        self._clocks = clocks
        self._further = further
        self._restraint = EventRateLimiter()

    def note(self, event: str, **fields: object) -> None:
        """Pass an event to the sink, and keep it in memory unless its name is rate-limited."""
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
        """Return the events after hybrid time `time`, oldest first."""
        return list(reversed(list(_later(self.kept, time))))

    def announce(self, frames: dict[int, list[Envelope]], peers: Collection[int]) -> None:
        """Prepend the latest event time to the frames for peers that have not received it."""
        for peer, envelopes in frames.items():
            if self._told.get(peer) != self.newest:
                self._told[peer] = self.newest
                envelopes.insert(0, (0, KIND_TIME, encode(EventTime(self.newest))))
                self.untold = any(self._told.get(peer) != self.newest for peer in peers)

    def on_time(self, peer: int, number: int, message: EventTime) -> None:
        """Advance the hybrid clock to a peer's, so that events caused by its next messages sort later."""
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
    """Convert an event field to a short value that both msgpack and JSON can represent."""
    if isinstance(value, int | float) and abs(value) < 1 << 53:
        return value
    text = value if isinstance(value, str) else repr(value)
    text = text[: MOST_CHARACTERS + 1].encode("utf-8", "backslashreplace").decode()
    return text if len(text) <= MOST_CHARACTERS else text[:MOST_CHARACTERS] + "..."
