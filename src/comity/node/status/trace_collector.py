"""The steps of one trace from all nodes: they are asked when somebody wants to see it."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import msgspec

from comity.node.runtime import messages
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import Span, SpansRequest, SpansResponse

REMEMBERED = 8
"""Traces that somebody has wanted to see."""
MOST_TOLD = 1000
"""Steps of a trace, by each node."""


class TraceCollector:
    """What this node knows of traces, and what others have told it."""

    def __init__(self, context: NodeContext, linked: Collection[int]) -> None:
        self.context = context
        self.linked = linked
        """Nodes that can be asked."""
        self._told: dict[str, dict[int, list[Span]]] = {}
        """By trace and node."""

    def ask(self, name: str) -> None:
        """Somebody wants to see a trace: the others are asked, and tell soon."""
        self._told.setdefault(name, {})
        if len(self._told) > REMEMBERED:
            del self._told[next(iter(self._told))]
        question = messages.encode(SpansRequest(name))
        for peer in self.linked:
            self.context.send(peer, 0, messages.KIND_SPANS_ASKED, question)

    def trace(self, name: str) -> list[dict[str, Any]]:
        """The steps of a trace as far as they are known, in the order in which they began, for JSON."""
        told = self._told.get(name, {})
        spans = [*self.context.spans.of(name), *(span for each in told.values() for span in each)]
        found: list[dict[str, Any]] = msgspec.to_builtins(sorted(spans, key=lambda span: span.began_us))
        return found

    def on_asked(self, peer: int, number: int, request: SpansRequest) -> None:
        """A peer wants to know."""
        name = request.trace
        told = SpansResponse(name, self.context.spans.of(name)[-MOST_TOLD:])
        self.context.send(peer, 0, messages.KIND_SPANS_TOLD, messages.encode(told))

    def on_told(self, peer: int, number: int, told: SpansResponse) -> None:
        """A peer has answered."""
        if told.trace in self._told:
            self._told[told.trace][peer] = told.spans
