"""W3C trace context (https://www.w3.org/TR/trace-context/), and the caller's active span.

Nodes and `comity.blocks.tracing` share the format. The client finds the caller's trace through `ACTIVE_SPAN`,
without importing that block.
"""

import re
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any, Protocol

SAMPLED, RANDOM_TRACE_ID = 1, 2
"""The trace flags that the specification defines."""
MAX_TRACESTATE_MEMBERS = 32
OPTIONAL_WHITESPACE = " \t"

_TRACEPARENT = re.compile(
    r"(?!ff)[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(-.*)?"
)
_TRACESTATE_MEMBER = re.compile(r"[a-z0-9][a-z0-9_*/@-]{0,255}=[ -+\--<>-~]{1,256}")


def split_traceparent(text: str) -> tuple[str, str, int] | None:
    """Return the trace ID, span ID and flags of a `traceparent` header, or None if it is invalid."""
    found = _TRACEPARENT.fullmatch(text)
    if found is None:
        return None
    trace, span, flags, rest = found.groups()
    return (trace, span, int(flags, 16)) if rest is None or text[:2] != "00" else None


def join_traceparent(trace: str, span: str, flags: int = SAMPLED) -> str:
    """Return the `traceparent` header for hexadecimal IDs."""
    return f"00-{trace}-{span}-{flags:02x}"


def clean_tracestate(text: str) -> str:
    """Return a `tracestate` header without empty members and repeated keys, or "" if it is invalid."""
    members = [member for each in text.split(",") if (member := each.strip(OPTIONAL_WHITESPACE))]
    if len(members) > MAX_TRACESTATE_MEMBERS or not all(map(_TRACESTATE_MEMBER.fullmatch, members)):
        return ""
    first_by_key: dict[str, str] = {}
    for member in members:
        first_by_key.setdefault(member.partition("=")[0], member)
    return ",".join(first_by_key.values())


class SpanSource(Protocol):
    """A cluster whose nodes keep the spans that they have recorded."""

    def fetch(self, trace_id: str, within_s: float) -> list[dict[str, Any]]:
        """Return the spans of a trace in the form of COMITY.SPANS. It blocks, and may raise."""


class CallSpan(Protocol):
    """The open span of one call of the client."""

    traceparent: str
    """The context to send to the node, or "" if the node should record nothing."""

    def end(self, attributes: Mapping[str, str | int], error: str) -> None:
        """End the span. `error` is "" on success."""


class CallerSpan(Protocol):
    """A span of the application, in which it calls the client."""

    def begin_call(self, name: str, source: SpanSource | None) -> CallSpan:
        """Open a child span for a call to the cluster `source`, or to a store without spans of its own."""


ACTIVE_SPAN: ContextVar[CallerSpan | None] = ContextVar("comity_active_span", default=None)
"""The innermost open span of this thread or task."""
