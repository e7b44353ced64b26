"""Collects the spans of one trace from all nodes, on demand."""

from collections.abc import Collection
from typing import Any

import msgspec

from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.core import Span, SpansRequest, SpansResponse

MAX_CACHED_TRACES = 8
"""The number of requested traces whose remote spans are cached."""
MAX_SPANS = 1000
"""The maximum number of spans that one node returns for a trace."""


class TraceCollector:
    """Fetches the spans of a trace from peers, and merges them with the local spans."""

    def __init__(self, context: NodeContext, connected_peers: Collection[int]) -> None:
        self.context = context
        self.connected_peers = connected_peers
        """The peers that are currently connected."""
        self._remote_spans: dict[str, dict[int, list[Span]]] = {}
        """The spans received from peers, by trace ID and node."""

    def request_spans(self, trace_id: str) -> None:
        """Request the spans of a trace from all connected peers. The responses arrive asynchronously."""
        self._remote_spans.setdefault(trace_id, {})
        if len(self._remote_spans) > MAX_CACHED_TRACES:
            del self._remote_spans[next(iter(self._remote_spans))]
        request = messages.encode(SpansRequest(trace_id))
        for peer in self.connected_peers:
            self.context.send(peer, 0, messages.KIND_SPANS_REQUEST, request)

    def trace(self, trace_id: str) -> list[dict[str, Any]]:
        """Return the spans of a trace that are known so far, ordered by start time, as
        JSON-compatible data.
        """
        response = self._remote_spans.get(trace_id, {})
        spans = [
            *self.context.tracer.spans_of(trace_id),
            *(span for each in response.values() for span in each),
        ]
        found: list[dict[str, Any]] = msgspec.to_builtins(sorted(spans, key=lambda span: span.began_us))
        return found

    def on_request(self, peer: int, number: int, request: SpansRequest) -> None:
        """Send the local spans of a trace to the peer that requested them."""
        trace_id = request.trace
        response = SpansResponse(trace_id, self.context.tracer.spans_of(trace_id)[-MAX_SPANS:])
        self.context.send(peer, 0, messages.KIND_SPANS_RESPONSE, messages.encode(response))

    def on_response(self, peer: int, number: int, response: SpansResponse) -> None:
        """Cache the spans that a peer returned, unless the trace has been evicted."""
        if response.trace in self._remote_spans:
            self._remote_spans[response.trace][peer] = response.spans
