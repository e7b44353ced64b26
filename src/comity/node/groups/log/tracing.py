"""Entries of a log that have something traced in them: when they are on each disk, and applied."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from comity.node.groups.local import LogReplicaBase
from comity.node.runtime import messages
from comity.node.runtime.messages import Traced
from comity.node.runtime.spans import ActiveSpan, SpanContext, read_mark
from comity.replica import Record

MOST = 100
"""Entries of a log that are followed at a time."""


class Entry(msgspec.Struct, eq=False):
    """An entry that is followed. own: where this node has proposed it. committed_ns: when that was known."""

    mark: SpanContext
    own: ActiveSpan | None = None
    committed_ns: int = 0


class EntryTracer:
    """Those of one log, as this node has them."""

    def __init__(self, log: LogReplicaBase) -> None:
        self.log = log
        self.spans = log.context.spans
        self.followed: dict[int, Entry] = {}
        """By index."""

    def begin(self, index: int, requests: Sequence[SpanContext]) -> None:
        """An entry was proposed here: the others are told that it is followed."""
        context, log = self.log.context, self.log
        step = self.spans.join("entry", requests, keyspace=log.name, index=index)
        self._follow(index, Entry(step.mark, step))
        self.spans.write(step.mark, log.name)
        told = messages.encode(Traced(index, step.mark.write()))
        members = log.core.members
        for node in members.everyone() if members.outgoing or members.learners else members.voters:
            if node != context.node:
                context.send(node, log.number, messages.KIND_TRACED, told)

    def on_traced(self, body: bytes | memoryview) -> None:
        """An entry that came with the same frame is followed."""
        traced = messages.decode(Traced, body)
        found = read_mark(traced.mark)
        if found is not None and traced.index > self.log.machine.applied:
            self._follow(traced.index, Entry(found[0]))

    def _follow(self, index: int, entry: Entry) -> None:
        self.followed[index] = entry
        if len(self.followed) > MOST:
            oldest = self.followed.pop(next(iter(self.followed)))
            if oldest.own is not None:
                self.spans.end(oldest.own)

    def written(self, records: Sequence[Record]) -> None:
        """These leave for the disk: perhaps an entry is among them that another node has proposed."""
        for record in records:
            entry = self.followed.get(record.index)
            if entry is not None and entry.own is None:
                self.spans.write(entry.mark, self.log.name)

    def committed(self, index: int) -> None:
        """Entries up to there are decided."""
        for number, entry in self.followed.items():
            if number <= index and not entry.committed_ns:
                entry.committed_ns = self.log.context.now_ns
                if entry.own is not None:
                    self.spans.end(entry.own)

    def applied(self, index: int) -> None:
        """Entries up to there are applied."""
        for number in [number for number in self.followed if number <= index]:
            entry = self.followed.pop(number)
            began_ns = entry.committed_ns or self.log.context.now_ns
            self.spans.note("apply", entry.mark, began_ns, keyspace=self.log.name)
