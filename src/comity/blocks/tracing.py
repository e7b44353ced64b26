"""Traces of nested spans, which continue across services through W3C trace context and into a cluster."""

import hashlib
import random
import re
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Protocol, Self
from uuid import UUID

from comity.blocks._arguments import clock_function, duration_ns, in_seconds, integer, number
from comity.observe.trace_context import (
    ACTIVE_SPAN,
    OPTIONAL_WHITESPACE,
    RANDOM_TRACE_ID,
    SAMPLED,
    SpanSource,
    clean_tracestate,
    join_traceparent,
    split_traceparent,
)
from comity.system.forks import after_fork

__all__ = ["Span", "Trace"]

MAX_TEXT_LENGTH = 1000
"""The length at which a span's operation, error and attributes are cut."""
MAX_ATTRIBUTES = 64
_W3C_TRACE_ID = re.compile("(?!0{32})[0-9a-f]{32}")
_PLAIN_OPERATION = re.compile(r"""[^ '"]+( [^ '"]+)*""")
_PLAIN_WORD = re.compile(r"""[^ '"=]+""")

Attribute = str | int | float | bool | None


class _Headers(Protocol):
    def items(self) -> Iterable[tuple[Any, Any]]: ...


@dataclass
class Span:
    """One timed operation in a `Trace`, which creates it. Times are in seconds."""

    operation: str
    span_id: str
    parent_id: str | None
    """The ID of the enclosing span, which may be in another service."""
    start_time: float
    end_time: float | None = None
    """None while the span is open."""
    attributes: dict[str, Attribute] = field(default_factory=dict)
    error: str | None = None
    """What went wrong, such as "ValueError: no stock". None on success."""

    @property
    def duration_s(self) -> float | None:
        """The time from start to end, or None while the span is open."""
        return None if self.end_time is None else self.end_time - self.start_time

    def __getitem__(self, name: str) -> Any:
        """Return a field by its name. "start", "end" and "duration" give the times."""
        attribute = {"start": "start_time", "end": "end_time", "duration": "duration_s"}.get(name, name)
        if attribute != "duration_s" and attribute not in vars(self):
            raise KeyError(name)
        return getattr(self, attribute)

    __iter__ = None  # Python would otherwise iterate by `__getitem__`.


class Trace:
    """The spans of one request in this process. It is thread-safe, and `print` shows it as a tree.

    Args:
        trace_id: Random by default. Headers carry a hash of it unless it is 32 lowercase hexadecimal digits.
            A UUID becomes its `hex`, which has that form.
        max_spans: The number of spans to keep. Later ones are only counted, in `dropped`.
        clock: Returns the time in seconds; by default Unix time.
        seed: Makes the random IDs reproducible.

    A copy or a pickle has the spans so far, and no link to a cluster.

    """

    def __init__(
        self,
        trace_id: str | UUID | None = None,
        *,
        max_spans: int = 1000,
        clock: Callable[[], float] = time.time,
        seed: int | None = None,
    ) -> None:
        if isinstance(trace_id, UUID):
            trace_id = trace_id.hex
        if trace_id is not None and split_traceparent(_name("trace_id", trace_id)):
            raise ValueError("trace_id is a traceparent header; use Trace.from_headers")
        self._max_spans, self._clock = integer("max_spans", max_spans), clock_function(clock)
        self._random = None if seed is None else random.Random(integer("seed", seed, -(1 << 64), 1 << 64))
        self._trace_id = self._wire_id = trace_id or self._new_id() + self._new_id()
        if not _W3C_TRACE_ID.fullmatch(self._trace_id):
            self._wire_id = hashlib.sha256(self._trace_id.encode(errors="surrogatepass")).hexdigest()[:32]
        self._flags, self._tracestate = SAMPLED, ""
        self._remote_parent_id: str | None = None
        self._spans: dict[str, Span] = {}
        self._dropped = self._dropped_from_clusters = 0
        self._new_locks()
        self._sources: set[SpanSource] = set()
        self._calls: set[str] = set()
        """The IDs of the spans whose context was sent to a cluster."""
        self._has_unfetched_calls = False
        self._fetch_error = ""

    @classmethod
    def from_headers(
        cls,
        headers: _Headers | Iterable[tuple[str, str]] | Iterable[tuple[bytes, bytes]],
        *,
        max_spans: int = 1000,
        clock: Callable[[], float] = time.time,
        seed: int | None = None,
    ) -> Self:
        """Continue the trace in a request's headers, given as a mapping or as pairs, of strings or bytes.

        A WSGI environ or an ASGI scope works too.
        Without exactly one valid `traceparent`, this starts a new trace. An invalid `tracestate` is dropped.
        """
        parents, states = _header_values(headers, "traceparent", "tracestate")
        found = split_traceparent(parents[0]) if len(parents) == 1 else None
        trace = cls(found and found[0], max_spans=max_spans, clock=clock, seed=seed)
        if found is not None:
            _, trace._remote_parent_id, flags = found
            trace._flags = flags & (SAMPLED | RANDOM_TRACE_ID)
            trace._tracestate = clean_tracestate(",".join(states))
            if trace._random is not None:  # The caller may have the same seed.
                trace._random.seed(f"{seed} {parents[0]}")
        return trace

    @staticmethod
    def current() -> Trace | None:
        """Return the trace of the innermost `with trace.span(...)` in this thread or task, if any."""
        return next((scope.trace for scope in _scopes()), None)

    @property
    def trace_id(self) -> str:
        """The ID that was given, received or generated."""
        return self._trace_id

    @property
    def dropped(self) -> int:
        """The number of spans that were not kept, because of `max_spans`."""
        return self._dropped + self._dropped_from_clusters

    @property
    def spans(self) -> list[Span]:
        """The spans, each after its parent. After new calls of comity's client, this runs `fetch` first."""
        if self._has_unfetched_calls or self._fetch_lock.locked():
            self.fetch()
        with self._lock:
            return list(self._spans.values())

    @contextmanager
    def span(self, operation: str, *, parent: Span | None = None, **attributes: object) -> Iterator[Span]:
        """Time a `with` block, and record the exception that leaves it, if any.

        The span is a child of `parent`, or else of this trace's innermost span in this thread or task.
        Attributes other than strings, numbers and None are stored as text.
        """
        span = self._begin(operation, self._parent_id(parent), self._clock(), attributes)
        scope = _Scope(self, span, next(_scopes(), None))
        ACTIVE_SPAN.set(scope)
        try:
            yield span
        except GeneratorExit:  # A generator that is closed early has not failed.
            raise
        except BaseException as error:
            span.error = _describe(error)
            raise
        finally:
            # A generator can end its span out of order, or in another thread or task.
            if scope in _scopes():
                ACTIVE_SPAN.set(scope.outer)
            self._end(span)

    def add_span(
        self,
        operation: str,
        start_time: float | datetime,
        end_time: float | datetime,
        *,
        parent: Span | None = None,
        **attributes: object,
    ) -> Span:
        """Record a span that you timed yourself, in seconds or as datetimes. See `span` for the rest."""
        start_time = start_time.timestamp() if isinstance(start_time, datetime) else start_time
        end_time = end_time.timestamp() if isinstance(end_time, datetime) else end_time
        if number("start_time", start_time) > number("end_time", end_time):
            raise ValueError(f"end_time {end_time} is before start_time {start_time}")
        span = self._begin(operation, self._parent_id(parent), start_time, attributes)
        span.end_time = end_time
        return span

    def headers(self) -> dict[str, str]:
        """Return the W3C headers that make another service's spans children of the innermost span."""
        parent_id = self._parent_id(None) or self._new_id()
        headers = {"traceparent": join_traceparent(self._wire_id, parent_id, self._flags)}
        return headers | {"tracestate": self._tracestate} if self._tracestate else headers

    def fetch(self, timeout_s: float | timedelta = 1.0) -> bool:
        """Add the spans that clusters have recorded for this trace's calls of comity's client.

        It blocks for about 0.1 s per client, and gives up on each after about `timeout_s`. It returns False
        if a cluster did not answer or denied access. The printed tree then gives the reason.
        """
        timeout_s = in_seconds(timeout_s)
        duration_ns("timeout_s", timeout_s)
        with self._fetch_lock:
            with self._lock:
                sources, self._has_unfetched_calls = list(self._sources), False
            self._fetch_error, dropped = "", set()
            for source in sources:
                try:
                    dropped |= self._adopt(source.fetch(self._wire_id, timeout_s))
                except Exception as error:  # noqa: BLE001 - reading a trace must not fail the application
                    self._fetch_error = _describe(error)
            self._dropped_from_clusters = max(self._dropped_from_clusters, len(dropped))
            return not self._fetch_error

    def __str__(self) -> str:
        spans = self.spans
        known = {span.span_id for span in spans}
        children: dict[str | None, list[Span]] = defaultdict(list)
        for span in sorted(spans, key=lambda span: span.start_time):
            children[span.parent_id if span.parent_id in known else None].append(span)
        lines = [f"trace {_quoted(self._trace_id)}"]
        waiting = [(0, span) for span in reversed(children[None])]
        while waiting:
            depth, span = waiting.pop()
            lines.append(_line(span, depth))
            waiting += [(depth + 1, child) for child in reversed(children[span.span_id])]
        if self.dropped:
            lines.append(f"spans dropped beyond max_spans: {self.dropped}")
        if self._fetch_error:
            lines.append(f"the cluster's spans are missing: {self._fetch_error!r}")
        return "\n".join(lines)

    def __repr__(self) -> str:
        return f"<Trace {_quoted(self._trace_id)} spans={len(self._spans)}>"

    def __getstate__(self) -> dict[str, Any]:
        spans = {span.span_id: span for span in self.spans}
        unlinked = {"_sources": set(), "_calls": set(), "_has_unfetched_calls": False}
        return vars(self) | unlinked | {"_spans": spans, "_lock": None, "_fetch_lock": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._new_locks()

    def _new_locks(self) -> None:
        self._lock, self._fetch_lock = threading.RLock(), threading.Lock()
        after_fork(self, Trace._new_locks)

    def _new_id(self) -> str:
        # The system's generator is the default, because a fork would copy the state of any other.
        return f"{(self._random or random.SystemRandom()).randrange(1, 1 << 64):016x}"

    def _parent_id(self, parent: Span | None) -> str | None:
        if parent is None:
            own = (scope.span.span_id for scope in _scopes() if scope.trace is self)
            return next(own, self._remote_parent_id)
        if not isinstance(parent, Span):
            raise TypeError(f"parent must be a Span, not {type(parent).__name__}")
        if parent.span_id not in self._spans and not self._dropped:
            raise ValueError("parent is a span of another trace")
        return parent.span_id

    def _begin(
        self, operation: str, parent_id: str | None, start_time: float, attributes: Mapping[str, object]
    ) -> Span:
        operation, kept = _cut(_name("operation", operation)), _attributes(attributes)
        with self._lock:
            span = Span(operation, self._new_id(), parent_id, start_time, attributes=kept)
            if len(self._spans) < self._max_spans:
                self._spans[span.span_id] = span
            else:
                self._dropped += 1
        return span

    def _end(self, span: Span) -> None:
        span.end_time = max(span.start_time, self._clock())  # Unix time can step back.

    def _adopt(self, fetched: list[dict[str, Any]]) -> set[str]:
        """Add the spans below this trace's own calls, and return the IDs of those that do not fit. Other
        services' calls in the same trace belong to their trees.
        """
        children, dropped = defaultdict(list), set()
        for each in fetched:
            start_us = each["began_us"]
            times = start_us / 1e6, (start_us + each["took_us"]) / 1e6
            attributes = _attributes({"node": each["node"], **each["fields"]})
            span = Span(
                each["name"], each["span"], each["parent"], *times, attributes, each["failed"] or None
            )
            children[span.parent_id].append(span)
        with self._lock:
            parent_ids = list(self._calls)
            for parent_id in parent_ids:
                for span in children.pop(parent_id, ()):
                    parent_ids.append(span.span_id)
                    if span.span_id in self._spans or len(self._spans) < self._max_spans:
                        self._spans.setdefault(span.span_id, span)
                    else:
                        dropped.add(span.span_id)
        return dropped

    def _begin_call(self, name: str, parent: Span, source: SpanSource | None) -> _Call:
        span = self._begin(name, parent.span_id, self._clock(), {})
        if source is None or not (self._flags & SAMPLED and span.span_id in self._spans):
            return _Call(self, span, "")
        with self._lock:
            self._sources.add(source)
            self._calls.add(span.span_id)
        return _Call(self, span, join_traceparent(self._wire_id, span.span_id, self._flags))

    def _end_call(self, call: _Call) -> None:
        self._end(call.span)
        if call.traceparent:
            self._has_unfetched_calls = True


@dataclass(eq=False)
class _Scope:
    """A `with trace.span(...)` block. It is the client's `CallerSpan`."""

    trace: Trace
    span: Span
    outer: _Scope | None

    def begin_call(self, name: str, source: SpanSource | None) -> _Call:
        return self.trace._begin_call(name, self.span, source)  # noqa: SLF001


@dataclass(eq=False)
class _Call:
    """The client's `CallSpan`."""

    trace: Trace
    span: Span
    traceparent: str

    def end(self, attributes: Mapping[str, str | int], error: str) -> None:
        self.span.attributes, self.span.error = _attributes(attributes), error or None
        self.trace._end_call(self)  # noqa: SLF001


def _scopes() -> Iterator[_Scope]:
    """Yield the blocks that this thread or task is in, from the innermost."""
    scope = ACTIVE_SPAN.get()
    while isinstance(scope, _Scope):
        yield scope
        scope = scope.outer


def _header_values(headers: Any, *names: str) -> list[list[str]]:
    """Return the values of each header in `names`."""
    pairs = headers.items() if hasattr(headers, "items") else headers
    if isinstance(pairs, str | bytes) or not isinstance(pairs, Iterable):
        raise TypeError(f"headers must be like {{'traceparent': '00-...'}}, not {type(headers).__name__}")
    values: dict[str, list[str]] = {name: [] for name in names}
    for pair in pairs:
        name, value = (each.decode("latin-1") if isinstance(each, bytes) else each for each in pair)
        if name == "headers" and _holds_headers(value):  # An ASGI scope.
            for found, nested in zip(values.values(), _header_values(value, *names), strict=True):
                found.extend(nested)
        elif (name := str(name).removeprefix("HTTP_").lower()) in values and value is not None:
            for each in value if isinstance(value, list | tuple) else [value]:
                text = each.decode("latin-1") if isinstance(each, bytes) else str(each)
                values[name].append(text.strip(OPTIONAL_WHITESPACE))
    return list(values.values())


def _holds_headers(value: object) -> bool:
    if isinstance(value, list | tuple):
        return all(isinstance(pair, list | tuple) and len(pair) == 2 for pair in value)
    return isinstance(value, Mapping)


def _name(what: str, value: str) -> str:
    if not isinstance(value, str):
        raise TypeError(f"{what} must be a string, not {type(value).__name__}")
    if not value:
        raise ValueError(f"{what} must not be empty")
    return value


def _cut(text: str) -> str:
    return text if len(text) <= MAX_TEXT_LENGTH else text[: MAX_TEXT_LENGTH - 1] + "…"


def _text(value: object) -> str:
    """Return a value as text of bounded length, even if its `__str__` raises."""
    with suppress(Exception):
        return _cut(str(value))
    return f"<{type(value).__name__}>"


def _describe(error: BaseException) -> str:
    message = _text(error)
    return _cut(f"{type(error).__name__}: {message}" if message else type(error).__name__)


def _attributes(given: Mapping[str, object]) -> dict[str, Attribute]:
    if len(given) > MAX_ATTRIBUTES:
        raise ValueError(f"a span can have at most {MAX_ATTRIBUTES} attributes, not {len(given)}")
    return {
        _cut(name): value if value is None or isinstance(value, int | float) else _text(value)
        for name, value in given.items()
    }


def _quoted(value: object, plain: re.Pattern[str] = _PLAIN_WORD) -> str:
    """Return a value as text, quoted if it could pass for another line, level or attribute."""
    text = _text(value)
    return text if text.isprintable() and plain.fullmatch(text) else repr(text)


def _line(span: Span, depth: int) -> str:
    duration = "open" if span.duration_s is None else f"{span.duration_s * 1000:.2f} ms"
    details = [f"{_quoted(name)}={_quoted(value)}" for name, value in list(span.attributes.items())]
    if span.error is not None:
        details.append(f"FAILED {_text(span.error)!r}")
    operation = _quoted(span.operation, _PLAIN_OPERATION)
    return f"{duration:>13}  {'  ' * depth}{operation}  {' '.join(details)}".rstrip()
