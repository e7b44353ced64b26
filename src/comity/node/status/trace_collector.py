"""Collects the spans of one trace from all nodes, on demand."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import msgspec

from comity.node.runtime import messages
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import Span, SpansRequest, SpansResponse

REMEMBERED = 8
"""The number of requested traces whose remote spans are cached."""
MOST_TOLD = 1000
"""The maximum number of spans that one node returns for a trace."""


class TraceCollector:
    """Fetches the spans of a trace from peers, and merges them with the local spans."""

    def __init__(self, context: NodeContext, linked: Collection[int]) -> None:
        self.context = context
        self.linked = linked
        """The peers that are currently connected."""
        self._told: dict[str, dict[int, list[Span]]] = {}
        """The spans received from peers, by trace ID and node."""

    def ask(self, name: str) -> None:
        """Request the spans of a trace from all connected peers. The responses arrive asynchronously."""
        self._told.setdefault(name, {})
        if len(self._told) > REMEMBERED:
            del self._told[next(iter(self._told))]
        question = messages.encode(SpansRequest(name))
        for peer in self.linked:
            self.context.send(peer, 0, messages.KIND_SPANS_ASKED, question)

    def trace(self, name: str) -> list[dict[str, Any]]:
        """Return the spans of a trace that are known so far, ordered by start time, as
        JSON-compatible data.
        """
        told = self._told.get(name, {})
        spans = [*self.context.spans.of(name), *(span for each in told.values() for span in each)]
        found: list[dict[str, Any]] = msgspec.to_builtins(sorted(spans, key=lambda span: span.began_us))
        return found

    def on_asked(self, peer: int, number: int, request: SpansRequest) -> None:
        """Send the local spans of a trace to the peer that requested them."""
        name = request.trace
        told = SpansResponse(name, self.context.spans.of(name)[-MOST_TOLD:])
        self.context.send(peer, 0, messages.KIND_SPANS_TOLD, messages.encode(told))

    def on_told(self, peer: int, number: int, told: SpansResponse) -> None:
        """Cache the spans that a peer returned, unless the trace has been evicted."""
        if told.trace in self._told:
            self._told[told.trace][peer] = told.spans
