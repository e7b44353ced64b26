"""A single-threaded event loop in virtual time, with a running hash of everything that happens."""

import struct
import sys
from collections.abc import Callable
from hashlib import blake2b
from heapq import heapify, heappop, heappush
from typing import Any

from comity.simulator.errors import ViolationFound

STEP_LIMIT = "step-limit"
"""The kind of violation of a run that does not end."""
TRACE_BUFFER_BYTES = 16 << 10
"""Trace data is hashed in chunks of about this size."""
_EVENT = struct.Struct("<QQ")
"""The encoding of an event's (time, sequence number) in the trace."""


class EventLoop:
    """The event queue of one simulation.

    Events run in order of time, with ties in order of scheduling, which makes runs deterministic. The trace
    hash covers each event's time and sequence number, and the data that handlers add with `trace`.
    """

    __slots__ = (
        "_count_before_instant",
        "_hash",
        "_queue",
        "_sequence",
        "_unhashed",
        "event_count",
        "max_events",
        "max_events_per_instant",
        "now_ns",
    )

    def __init__(self) -> None:
        self.now_ns = 0
        self.event_count = 0
        self.max_events = self.max_events_per_instant = sys.maxsize
        """One more event than this, in all or at one virtual time, raises `ViolationFound`."""
        self._count_before_instant = 0
        self._queue: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._sequence = 0
        self._hash = blake2b(digest_size=16)
        self._unhashed = bytearray()

    def at(self, time_ns: int, action: Callable[..., None], *arguments: Any) -> None:
        """Schedule `action(*arguments)` for `time_ns`, or for now if that is in the past."""
        self._sequence += 1
        heappush(self._queue, (max(time_ns, self.now_ns), self._sequence, action, arguments))

    def after(self, delay_ns: int, action: Callable[..., None], *arguments: Any) -> None:
        """Schedule `action(*arguments)` for `delay_ns` from now."""
        self._sequence += 1
        heappush(self._queue, (self.now_ns + delay_ns, self._sequence, action, arguments))

    def discard_events(self, is_unwanted: Callable[[Callable[..., None]], bool]) -> None:
        """Cancel the scheduled events whose action is unwanted."""
        self._queue[:] = [event for event in self._queue if not is_unwanted(event[2])]
        heapify(self._queue)

    @property
    def next_event_ns(self) -> int:
        """The time of the next event, or `sys.maxsize` if there is none."""
        return self._queue[0][0] if self._queue else sys.maxsize

    def run_until(self, time_ns: int) -> None:
        """Run all events up to and including `time_ns`, and advance the clock to it."""
        queue = self._queue
        pop = heappop
        trace = self._unhashed
        pack = _EVENT.pack
        while queue and queue[0][0] <= time_ns:
            event_ns, sequence, action, arguments = pop(queue)
            if event_ns != self.now_ns:
                self.now_ns, self._count_before_instant = event_ns, self.event_count
            elif self.event_count - self._count_before_instant >= self.max_events_per_instant:
                raise _endless(f"time did not advance in {self.max_events_per_instant} events", action)
            if self.event_count >= self.max_events:
                raise _endless(f"the run has not ended after {self.max_events} events", action)
            self.event_count += 1
            trace += pack(self.now_ns, sequence)
            if len(trace) > TRACE_BUFFER_BYTES:
                self._hash.update(trace)
                trace.clear()
            action(*arguments)
        if time_ns > self.now_ns:
            self.now_ns, self._count_before_instant = time_ns, self.event_count

    def trace(self, data: bytes | memoryview) -> None:
        """Add content to the trace hash."""
        self._unhashed += data

    def trace_hash(self) -> str:
        """Return the hash of the run so far, as 32 hexadecimal digits."""
        self._hash.update(self._unhashed)
        self._unhashed.clear()
        return self._hash.hexdigest()


def _endless(reason: str, action: Callable[..., None]) -> ViolationFound:
    name = getattr(action, "__qualname__", type(action).__name__)
    return ViolationFound(STEP_LIMIT, f"{reason}; the next is {name}")
