"""A node's recent log events, with timestamps that order them causally across the cluster.

Each event gets a hybrid logical time (`comity.clocks.hybrid`), which the next frame to each peer carries. An
event caused by that frame therefore sorts after its cause, even if the two nodes' clocks differ.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Protocol

from comity.clocks import HybridTime
from comity.node.runtime.messages.core import KIND_TIME, Event, EventTime, encode
from comity.node.runtime.turn import Envelope
from comity.observe.background_tasks import FailingTasks
from comity.observe.drop_reasons import ROUTINE_DROP_REASONS
from comity.observe.log import EventRateLimiter, level_of

EVENT_BUFFER_SIZE = 1000
"""The number of recent events that a node keeps in memory."""
MAX_FIELDS, MAX_CHARACTERS = 16, 300
"""The limits on the fields of one event, and on the length of each."""
MAX_AHEAD_NS = 10_000_000_000
"""A peer's time that is further ahead is ignored, so that one wrong clock does not drag all others along."""
PEER_CLOCK_AHEAD = "the clock of a peer is far ahead"
ROUTINE_EVENTS = frozenset(
    {
        *("catalogue adopted", "certificates taken up", "data keys taken up", "the cluster's key is known"),
        *("raft.role", "view", "primary_backup.superseded", "gossip.transfer"),
        *("member alive", "member suspect", "members of the settings are for a new node only"),
        *("move sealed", "move switched", "move opened again", "leftover of a keyspace removed"),
    }
)
"""The steps of normal operation, and the details of a change that another event reports."""
OBSERVATIONS = frozenset({"peer silent", "peer answers again", "alert resolved"})
"""The events that cause nothing on another node, so that no frame needs to carry their time."""


class Clocks(Protocol):
    """A source of monotonic and Unix time."""

    now_ns: int
    wall_ms: int


class EventRecorder:
    """A ring buffer of one node's events. Every event is also passed to a sink, such as the log file."""

    def __init__(self, node: int, clocks: Clocks, sink: Callable[..., None]) -> None:
        self.node = node
        self.recent: deque[Event] = deque(maxlen=EVENT_BUFFER_SIZE)
        self.newest_time = 0
        """The hybrid time of the latest event that this node knows of, on any node."""
        self.unannounced = False
        """Whether some peer may not have received the hybrid time of the latest event yet."""
        self._announced_time_by_peer: dict[int, int] = {}
        self.failing_tasks = FailingTasks()
        self._clocks = clocks
        self._sink = sink
        self._rate_limiter = EventRateLimiter()

    def record(self, event: str, **fields: object) -> None:
        """Pass an event to the sink, and keep it in memory unless its name is rate-limited."""
        self._sink(event, **fields)
        self.failing_tasks.on_event(event, fields, self._clocks.now_ns)
        admitted, missed = self._rate_limiter.admit(event, self._clocks.now_ns)
        if not admitted:
            return
        if missed:
            fields["held_back"] = missed
        latest = max(self.newest_time, self.recent[-1].at if self.recent else 0)
        time = HybridTime.unpack(latest).tick(self._clocks.wall_ms * 1_000_000).pack()
        if event not in OBSERVATIONS:
            self.newest_time, self.unannounced = time, True
        values = {name: _field_value(value) for name, value in list(fields.items())[:MAX_FIELDS]}
        self.recent.append(Event(time, self.node, level_of(event, fields), event, values))

    def events_since(self, time: int) -> list[Event]:
        """Return the events after hybrid time `time`, oldest first."""
        return list(reversed(list(_events_after(self.recent, time))))

    def announce_time(self, frames: dict[int, list[Envelope]], peers: Collection[int]) -> None:
        """Prepend the latest event time to the frames for peers that have not received it."""
        for peer, envelopes in frames.items():
            if self._announced_time_by_peer.get(peer) != self.newest_time:
                self._announced_time_by_peer[peer] = self.newest_time
                envelopes.insert(0, (0, KIND_TIME, encode(EventTime(self.newest_time))))
                self.unannounced = any(
                    self._announced_time_by_peer.get(peer) != self.newest_time for peer in peers
                )

    def is_announced_to(self, nodes: Iterable[int]) -> bool:
        """Return whether `announce_time` would add nothing to a frame for any of these nodes."""
        if self.unannounced:
            for node in nodes:
                if node != self.node and self._announced_time_by_peer.get(node) != self.newest_time:
                    return False
        return True

    def on_time(self, peer: int, number: int, message: EventTime) -> None:
        """Advance the hybrid clock to a peer's, so that events caused by its next messages sort later."""
        at_ns = message.at
        if at_ns <= self.newest_time:
            return
        ahead_ns = at_ns - self._clocks.wall_ms * 1_000_000
        if ahead_ns > MAX_AHEAD_NS:
            self.record(PEER_CLOCK_AHEAD, peer=peer, ahead_s=ahead_ns // 1_000_000_000)
            return
        self.newest_time, self.unannounced = at_ns, True
        self._announced_time_by_peer[peer] = at_ns


def is_routine(event: Event) -> bool:
    """Return whether the dashboard shows an event only on request. A warning or an error is never routine."""
    # Every node logs a leader when it hears of it, so only the winner's event stands for the election.
    is_hearsay = event.name == "keyspace has a leader" and event.fields.get("leader") != event.node
    is_stale = event.name.endswith(".dropped") and event.fields.get("reason") in ROUTINE_DROP_REASONS
    is_planned = bool(event.fields.get("planned"))
    return event.level == "info" and (event.name in ROUTINE_EVENTS or is_planned or is_hearsay or is_stale)


def _events_after(events: deque[Event], time: int) -> Iterator[Event]:
    for event in reversed(events):
        if event.at <= time:
            return
        yield event


def _field_value(value: object) -> bool | int | float | str:
    """Convert an event field to a short value that both msgpack and JSON can represent."""
    if isinstance(value, int | float) and abs(value) < 1 << 53:
        return value
    text = value if isinstance(value, str) else repr(value)
    text = text[: MAX_CHARACTERS + 1].encode("utf-8", "backslashreplace").decode()
    return text if len(text) <= MAX_CHARACTERS else text[:MAX_CHARACTERS] + "..."
