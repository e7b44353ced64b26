"""Adds the client's calls to the caller's trace, which is a `comity.blocks.Trace` or one of OpenTelemetry.

A traced call is preceded by COMITY.TRACE in the same write. The nodes keep their spans, which are fetched
only when the trace is read. A tracing error must never fail the call.
"""

import json
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import redis
from redis.utils import str_if_bytes

from comity.client.call import Call
from comity.client.discovery import TopologyRefresher
from comity.client.errors import reply_code
from comity.client.failover import MIN_TIMEOUT_S
from comity.client.member import Member
from comity.observe.trace_context import ACTIVE_SPAN, CallSpan, SpanSource, join_traceparent
from comity.version import __version__

TRACE_COMMAND = "COMITY.TRACE"
OPENTELEMETRY = "opentelemetry.trace"
"""The module that is used if the application has imported it."""
POLL_INTERVAL_S = 0.05
"""The time that a node gets to collect its peers' spans, and in which the slower replicas finish theirs."""


class _NoCluster:
    """The `SpanSource` of a call whose context is sent to no node."""

    def fetch(self, trace_id: str, within_s: float) -> list[dict[str, Any]]:
        return []


_NO_CLUSTER = _NoCluster()


def begin_span(name: Callable[[], str], source: SpanSource = _NO_CLUSTER) -> CallSpan | None:
    """Open a span in the caller's trace, if one is active."""
    try:
        if (caller := ACTIVE_SPAN.get()) is not None:
            return caller.begin_call(name(), source)
        if (api := sys.modules.get(OPENTELEMETRY)) is not None:
            parent = api.get_current_span().get_span_context()
            return _OpenTelemetrySpan(api, parent, name()) if parent.is_valid else None
    except Exception:  # noqa: BLE001, S110 - the call continues without a span
        pass
    return None


class CallTracer:
    """Opens and ends the spans of one client's calls, and fetches the spans of its cluster."""

    def __init__(self, refresher: TopologyRefresher) -> None:
        self._refresher = refresher
        self._latest: Member | None = None
        """The node of the latest traced call."""

    def begin(self, call: Call) -> CallSpan | None:
        """Open a span for a call, if a trace is active."""
        return begin_span(lambda: _name_of(call), self) if call.requests else None

    def end(self, span: CallSpan, call: Call, member: Member, error: BaseException | None = None) -> None:
        """End a call's span. Only the code or class of an error is recorded, as its text may hold data."""
        self._latest = member
        with suppress(Exception):
            replies = call.replies
            if call.transaction and replies and isinstance(replies[-1], list):
                replies = replies[-1]
            error = error or next((each for each in replies if isinstance(each, Exception)), None)
            span.end(
                {"server.address": member.host, "server.port": member.port},
                "" if error is None else reply_code(error) or type(error).__name__,
            )

    def fetch(self, trace_id: str, within_s: float) -> list[dict[str, Any]]:
        """Return the cluster's spans of a trace from the first node that answers, or raise the last error.

        It blocks, and uses a connection of its own, so it also serves an asyncio client or a closed one.
        """
        deadline_s = time.monotonic() + within_s
        *others, last = sorted(
            self._refresher.members.all_nodes(), key=lambda each: (each.unavailable, each is not self._latest)
        )
        for member in others:
            with suppress(redis.ConnectionError, redis.TimeoutError):
                return self._poll(member, trace_id, deadline_s)
        return self._poll(last, trace_id, deadline_s)

    def _poll(self, member: Member, trace_id: str, deadline_s: float) -> list[dict[str, Any]]:
        """Ask a node until its answer stops growing. The first answer lacks the spans of its peers."""
        connection = self._refresher.connection_to(member, max(MIN_TIMEOUT_S, deadline_s - time.monotonic()))
        counts: list[int] = []
        try:
            while True:
                connection.send_command("COMITY.SPANS", trace_id)
                spans: list[dict[str, Any]] = json.loads(connection.read_response())
                if len(spans) in counts[1:] or time.monotonic() + POLL_INTERVAL_S > deadline_s:
                    return spans
                counts.append(len(spans))
                time.sleep(POLL_INTERVAL_S)
        finally:
            connection.disconnect()


def _name_of(call: Call) -> str:
    if call.transaction:
        return "comity transaction"
    if len(call.requests) > 1:
        return "comity pipeline"
    return f"comity {str_if_bytes(call.requests[0].args[0]).upper()}"


class _OpenTelemetrySpan:
    """A `CallSpan` in the application's OpenTelemetry trace."""

    def __init__(self, api: Any, parent: Any, name: str) -> None:
        self._api = api
        self._span = api.get_tracer("comity", __version__).start_span(
            name, kind=api.SpanKind.CLIENT, attributes={"db.system.name": "comity"}
        )
        own = self._span.get_span_context()
        context = own if own.is_valid else parent  # The application may have set no global provider.
        self.traceparent = ""
        if context.trace_flags.sampled:
            self.traceparent = join_traceparent(f"{context.trace_id:032x}", f"{context.span_id:016x}")

    def end(self, attributes: Mapping[str, str | int], error: str) -> None:
        self._span.set_attributes(attributes)
        if error:
            self._span.set_attribute("error.type", error)
            self._span.set_status(self._api.Status(self._api.StatusCode.ERROR, error))
        self._span.end()
