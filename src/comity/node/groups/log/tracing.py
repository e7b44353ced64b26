"""Trace spans for log entries that contain traced requests: WAL write, commit and apply, on each replica.

The leader sends the trace context in a separate message with the entry's index, because a `traceparent`
inside the batch would change the log format. Time does not advance within one turn, so work inside it has
zero duration.
"""

from collections.abc import Sequence

import msgspec

from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.core import Traced
from comity.node.runtime.spans import ActiveSpan, SpanContext, parse_traceparent
from comity.replica import Record

MAX_TRACED_ENTRIES = 100
"""The maximum number of entries that one log traces at a time."""


class Entry(msgspec.Struct, eq=False):
    """A traced log entry: the parent context of the spans recorded for it and, on the proposing node, that
    parent span itself, which stays open until the entry commits.
    """

    parent_context: SpanContext
    proposal_span: ActiveSpan | None = None
    committed_ns: int = 0
    """The time at which this node learned that the entry is committed, or 0 until then."""


class EntryTracer:
    """Records the spans of one log's traced entries on this node."""

    def __init__(self, log: LogReplicaBase) -> None:
        self.replica = log
        self.tracer = log.context.tracer
        self.traced: dict[int, Entry] = {}
        """The traced entries, by log index."""

    def begin(self, index: int, requests: Sequence[SpanContext]) -> None:
        """Start the span of an entry that this node proposed, and tell the other replicas to trace it too."""
        context, log = self.replica.context, self.replica
        step = self.tracer.begin_shared("entry", requests, keyspace=log.name, index=index)
        self._track(index, Entry(step.context, step))
        self.tracer.trace_wal_write(step.context, log.name)
        encoded = messages.encode(Traced(index, step.context.traceparent()))
        members = log.core.members
        for node in members.everyone() if members.outgoing or members.learners else members.voters:
            if node != context.node:
                context.send(node, log.number, messages.KIND_TRACED, encoded)

    def on_traced(self, body: bytes | memoryview) -> None:
        """Start tracing an entry that the leader has marked as traced."""
        traced = messages.decode(Traced, body)
        found = parse_traceparent(traced.mark)
        if found is not None and traced.index > self.replica.machine.applied:
            self._track(traced.index, Entry(found[0]))

    def _track(self, index: int, entry: Entry) -> None:
        """Start tracing an entry, and give up the oldest one if there are more than `MAX_TRACED_ENTRIES`."""
        self.traced[index] = entry
        if len(self.traced) > MAX_TRACED_ENTRIES:
            oldest = self.traced.pop(next(iter(self.traced)))
            if oldest.proposal_span is not None:
                self.tracer.end(oldest.proposal_span)

    def on_wal_write(self, records: Sequence[Record]) -> None:
        """Start a WAL write span for each record that holds a traced entry proposed by another node."""
        for record in records:
            entry = self.traced.get(record.index)
            if entry is not None and entry.proposal_span is None:
                self.tracer.trace_wal_write(entry.parent_context, self.replica.name)

    def on_committed(self, index: int) -> None:
        """Record the commit time of the traced entries up to `index`, and end the spans of those proposed
        here.
        """
        for number, entry in self.traced.items():
            if number <= index and not entry.committed_ns:
                entry.committed_ns = self.replica.context.now_ns
                if entry.proposal_span is not None:
                    self.tracer.end(entry.proposal_span)

    def on_applied(self, index: int) -> None:
        """Record the apply span of the entries up to `index`, and stop tracing them."""
        for number in [number for number in self.traced if number <= index]:
            entry = self.traced.pop(number)
            began_ns = entry.committed_ns or self.replica.context.now_ns
            self.tracer.record("apply", entry.parent_context, began_ns, keyspace=self.replica.name)
