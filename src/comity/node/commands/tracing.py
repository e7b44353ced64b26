"""Distributed tracing commands: COMITY.TRACE and COMITY.SPANS."""

import json
from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.dispatch.local import CLIENT_FLAGS, Commands, NodeCommand
from comity.node.runtime.spans import is_trace_id, parse_traceparent
from comity.node.status.trace_collector import TraceCollector


@dataclass(eq=False)
class TraceCommands(Commands):
    """The commands that pass a trace context to the node and retrieve a trace's spans."""

    collector: TraceCollector

    def __post_init__(self) -> None:
        self.declare(
            NodeCommand("COMITY.TRACE traceparent", 2, f"{CLIENT_FLAGS} fast", self._trace, "comity", "7.0.0",
                "Trace the next command as a child of a W3C traceparent"),
            NodeCommand("COMITY.SPANS trace", 2, f"{CLIENT_FLAGS} dangerous", self._spans, "comity", "7.0.0",
                "Return the known spans of a trace as JSON, and request the rest from other nodes"),
        )  # fmt: skip

    def _trace(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle COMITY.TRACE traceparent: if the trace is sampled, make the given span the parent of the
        next command's span.
        """
        found = parse_traceparent(args[1].decode("latin-1"))
        if found is None:
            return resp.error(
                "ERR invalid traceparent; example: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
            )
        parent, traced = found
        if traced:
            connection.tracing.parent = parent
        return resp.OK

    def _spans(self, connection: Connection, args: list[bytes]) -> bytes:
        """Handle COMITY.SPANS trace-id: ask the peers for the trace's spans, and return those known
        so far.
        """
        name = args[1].decode("latin-1")
        if not is_trace_id(name):
            return resp.error("ERR a trace ID must have 32 hexadecimal digits")
        self.collector.request_spans(name)
        return resp.bulk(json.dumps(self.collector.trace(name)).encode())
