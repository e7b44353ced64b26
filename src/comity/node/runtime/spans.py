"""Distributed tracing on one node: the open spans, and a ring buffer of finished ones."""

import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from hashlib import shake_128
from itertools import chain, islice
from typing import Protocol

import msgspec

from comity.node.runtime.messages.core import Span
from comity.observe.trace_context import SAMPLED, join_traceparent, split_traceparent

MAX_FINISHED_SPANS = 4096
"""The capacity of the buffer of finished spans, and of the export queue."""
MAX_OPEN_SPANS, MAX_OPEN_NS = 1000, 600_000_000_000
"""The limits on the number and age of open spans. Beyond them the oldest span is ended with an error. A span
can stay open that long if, for example, its group was dropped.
"""
MAX_LINKS = 32
"""The maximum number of links from a shared span to the other requests that it serves."""
CONVERT_BATCH_SPANS = 128
"""The number of ended spans that are collected before they are converted to `Span` messages."""
UNFINISHED_SPAN_ERROR = "span did not finish"
_TRACE_ID = re.compile("[0-9a-f]{32}")


class SpanContext(msgspec.Struct, frozen=True, gc=False):
    """The hexadecimal trace ID and span ID that identify a span."""

    trace: str
    span: str

    def traceparent(self) -> str:
        """Return the `traceparent` header, see https://www.w3.org/TR/trace-context/."""
        return join_traceparent(self.trace, self.span)


def parse_traceparent(text: str) -> tuple[SpanContext, bool] | None:
    """Parse a `traceparent` header into its context and its sampled flag. Return None if it is invalid."""
    found = split_traceparent(text)
    return None if found is None else (SpanContext(found[0], found[1]), bool(found[2] & SAMPLED))


def is_trace_id(name: str) -> bool:
    """Return whether `name` is a well-formed trace ID."""
    return _TRACE_ID.fullmatch(name) is not None


class ActiveSpan(msgspec.Struct, eq=False, gc=False):
    """A span that is open, or has ended but is not yet converted to a `Span`."""

    context: SpanContext
    parent: str
    name: str
    began_ns: int
    fields: dict[str, str | int]
    ended_ns: int = 0
    ended_ms: int = 0
    """The end in Unix milliseconds, whereas `ended_ns` is monotonic time."""
    links: Sequence[SpanContext] = ()
    failed: str = ""
    """The error text, or "" on success."""
    ends_at_answered_commands: int = 0
    """For the span of a client request, the connection's count of answered commands at which it ends."""


class Clocks(Protocol):
    """A source of monotonic and Unix time."""

    now_ns: int
    wall_ms: int


def _random_ids(seed: bytes) -> Iterator[list[str]]:
    """Yield batches of pseudorandom 8-byte IDs in hexadecimal."""
    draws = shake_128(seed)
    while True:
        draws.update(b".")
        yield draws.digest(8 * 256).hex(" ", 8).split()


class Tracer:
    """The recorder of one node's spans."""

    def __init__(self, node: int, clocks: Clocks, seed: bytes) -> None:
        self.node = node
        self.open_spans: dict[str, ActiveSpan] = {}
        """The open spans by ID, oldest first. While it is empty, callers can skip all tracing."""
        self._ended: list[ActiveSpan] = []
        """The spans that have ended but are not yet converted and moved to `_finished`."""
        self._finished: deque[Span] = deque(maxlen=MAX_FINISHED_SPANS)
        self._unsent: deque[Span] | None = None
        self.dropped = 0
        """The number of spans dropped because the export queue was full."""
        self.awaiting_wal_write: list[tuple[SpanContext, str, int]] = []
        """The (parent, keyspace, start time) of the spans that wait for the next WAL write."""
        self.in_wal_write: list[tuple[SpanContext, str, int]] = []
        """The (parent, keyspace, start time) of the spans that end when the WAL write in flight is
        durable.
        """
        self._finished_count = 0
        self._request_spans: deque[tuple[int, Span]] = deque(maxlen=MAX_FINISHED_SPANS)
        """The spans of client requests with their sequence numbers, so that listing them needs no scan."""
        self._clocks = clocks
        self._next_id = chain.from_iterable(_random_ids(seed)).__next__
        self._unix_offset_ns = 0
        """The estimated offset of Unix time from the monotonic clock."""

    def begin(
        self, name: str, parent: SpanContext | None = None, began_ns: int | None = None, **fields: str | int
    ) -> ActiveSpan:
        """Open a span, starting a new trace if there is no `parent`. `began_ns` defaults to now."""
        now_ns, next_id = self._clocks.now_ns, self._next_id
        trace, parent_id = (next_id() + next_id(), "") if parent is None else (parent.trace, parent.span)
        own = next_id()
        found = ActiveSpan(
            SpanContext(trace, own), parent_id, name, now_ns if began_ns is None else began_ns, fields
        )
        for oldest in self.open_spans.values():
            if now_ns - oldest.began_ns > MAX_OPEN_NS or len(self.open_spans) >= MAX_OPEN_SPANS:
                self.end(oldest, UNFINISHED_SPAN_ERROR)
            break
        self.open_spans[own] = found
        return found

    def begin_shared(
        self, name: str, requests: Sequence[SpanContext], began_ns: int | None = None, **fields: str | int
    ) -> ActiveSpan:
        """Open a span shared by several requests, as a child of the first with links to the others."""
        found = self.begin(name, requests[0], began_ns, **fields)
        if len(requests) > 1:
            found.links = list(requests[1 : MAX_LINKS + 1])
        return found

    def end(self, active: ActiveSpan, failed: str = "", turn_ns: int = 0) -> None:
        """End a span `turn_ns` into this turn, with an error message if it failed, unless it has ended."""
        span_context = active.context
        if self.open_spans.pop(span_context.span, None) is None:
            return
        active.ended_ns = self._clocks.now_ns + turn_ns
        active.ended_ms = self._clocks.wall_ms + turn_ns // 1_000_000
        active.failed = failed or active.failed
        self._ended.append(active)
        if len(self._ended) >= CONVERT_BATCH_SPANS:
            self._convert_ended()

    def record(self, name: str, parent: SpanContext, began_ns: int, **fields: str | int) -> None:
        """Record a span that started at `began_ns` and ends now."""
        clocks, span_context = self._clocks, SpanContext(parent.trace, self._next_id())
        self._ended.append(
            ActiveSpan(span_context, parent.span, name, began_ns, fields, clocks.now_ns, clocks.wall_ms)
        )
        if len(self._ended) >= CONVERT_BATCH_SPANS:
            self._convert_ended()

    def _convert_ended(self) -> None:
        """Convert the ended spans to `Span` messages. This is done in batches, which use the CPU cache
        better.
        """
        ended, self._ended = self._ended, []
        for active in ended:
            ahead_ns = active.ended_ms * 1_000_000 - active.ended_ns
            if not 0 <= self._unix_offset_ns - ahead_ns < 2_000_000:
                # Unix time is truncated to milliseconds, so the largest offset seen is the most accurate.
                self._unix_offset_ns = ahead_ns
            span = Span(
                active.context.trace,
                active.context.span,
                active.parent,
                self.node,
                active.name,
                (active.began_ns + self._unix_offset_ns) // 1000,
                max(0, active.ended_ns - active.began_ns) // 1000,
                active.fields,
                [link.traceparent() for link in active.links] if active.links else [],
                active.failed,
            )
            self._finished.append(span)
            self._finished_count += 1
            if "client" in active.fields:
                self._request_spans.append((self._finished_count, span))
            if self._unsent is not None:
                self.dropped += len(self._unsent) == MAX_FINISHED_SPANS
                self._unsent.append(span)

    @property
    def finished(self) -> deque[Span]:
        """The most recent finished spans, oldest first."""
        self._convert_ended()
        return self._finished

    @property
    def unsent(self) -> deque[Span] | None:
        """The spans that wait for export to a collector; None if export is off."""
        self._convert_ended()
        return self._unsent

    def spans_of(self, trace: str) -> list[Span]:
        """Return the finished spans of one trace that are still in the buffer."""
        return [span for span in self.finished if span.trace == trace]

    def set_export(self, *, wanted: bool) -> None:
        """Turn the export queue on or off."""
        if wanted != (self.unsent is not None):
            self._unsent = deque(maxlen=MAX_FINISHED_SPANS) if wanted else None

    def drain(self) -> list[Span]:
        """Remove and return the spans that wait for export."""
        spans = list(self.unsent or ())
        if self.unsent:
            self.unsent.clear()
        return spans

    def latest_request_spans(self, limit: int) -> Iterable[Span]:
        """Return the spans of the latest `limit` client requests that are still in the buffer,
        newest first.
        """
        self._convert_ended()
        oldest = self._finished_count - len(self._finished)
        return [span for number, span in islice(reversed(self._request_spans), limit) if number > oldest]

    # -- WAL writes

    def trace_wal_write(self, parent: SpanContext, keyspace: str) -> None:
        """Start a span for a traced record that goes into the next WAL write."""
        if len(self.awaiting_wal_write) < MAX_OPEN_SPANS:
            self.awaiting_wal_write.append((parent, keyspace, self._clocks.now_ns))

    def on_wal_write_started(self, due: bool) -> None:
        """Attach the waiting spans to the WAL write that starts now, or drop them if `due` is false."""
        if due:
            self.in_wal_write += self.awaiting_wal_write
        self.awaiting_wal_write = []

    def on_wal_written(self) -> None:
        """End the spans of the WAL write that has become durable."""
        done, self.in_wal_write = self.in_wal_write, []
        for parent, keyspace, began_ns in done:
            self.record("WAL write", parent, began_ns, keyspace=keyspace)
