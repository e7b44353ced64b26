"""What the cores of all replicated logs have in common: the parts they own, and the doors that lead to one
part."""

from __future__ import annotations

import abc
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

from comity.replica.core import Core, CoreContext, Recovered
from comity.replica.effects import NodeId, Outcome, Record, Reply, RequestId, SnapshotChunk, SnapshotRead
from comity.replica.logged.durability import DebugTrail, DurabilityTracker
from comity.replica.logged.durable import DurableLog
from comity.replica.logged.options import LogOptions
from comity.replica.logged.recovery import LogRecovery, entry_records
from comity.replica.logged.replicator import Replicator
from comity.replica.logged.snapshots import IncomingSnapshot

Handler = Callable[[int, NodeId, Any], None]
"""(now_ns, sender, message)."""


class LoggedCore(Core):
    """One replica of a log. A protocol adds its rules: who leads, what is committed, what a read needs."""

    protocol: ClassVar[str]
    """Its name, for people."""
    log_type: ClassVar[type[DurableLog]] = DurableLog
    options: LogOptions
    followers: Replicator
    incoming: IncomingSnapshot

    def __init__(self, context: CoreContext, recovered: Recovered, replay: LogRecovery) -> None:
        super().__init__()
        self.context = context
        self.node: NodeId = context.node
        self.fresh = not recovered.records and not recovered.applied
        """Whether this replica has no earlier life that could have promised anything."""
        self.history = DebugTrail(f"{self.protocol} replica {context.node} of {context.group}")
        self.disk = DurabilityTracker(self.effects, self.history)
        self.log = self.log_type(replay.log, recovered.applied, replay.recorded[0], self.disk)
        self.recorded_base = replay.recorded
        self.dropped: dict[str, int] = {}
        """Messages dropped, by reason."""

    @property
    @abc.abstractmethod
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The least of the deadlines of the parts."""

    @property
    def end(self) -> tuple[int, int]:
        """(term, index) of the last entry."""
        return self.log.last_term, self.log.last

    def reply(self, request: RequestId, outcome: Outcome) -> None:
        """The outcome of a request of this node."""
        self.effects.reply.append(Reply(request, outcome))

    def drop(self, sender: NodeId, message: Any, reason: str) -> None:
        """Illegal input from a peer: counted and noted, never raised."""
        self.dropped[reason] = self.dropped.get(reason, 0) + 1
        event = f"{self.protocol.replace('-', '_')}.dropped"
        self.context.note(event, sender=sender, message_type=type(message).__name__, reason=reason)

    def overburdened(self, payload: bytes) -> str:
        """Why no proposal of that size is taken now; empty where it is. One is always taken, however
        large."""
        waiting = self.log.uncommitted_bytes
        much = waiting and waiting + len(payload) > self.options.max_uncommitted_bytes
        return f"{waiting} bytes are waiting to be committed" if much else ""

    def awaited(self, now_ns: int, peer: NodeId) -> None:
        """A hint: clients of `peer` wait for a commit."""
        self.followers.awaited(now_ns, peer)

    # -- the journal

    def entries(self, most_bytes: int) -> Sequence[Record]:
        """What a new journal segment may hold as well, so that older ones can go."""
        return entry_records(self.log, most_bytes)

    def compact(self, now_ns: int, index: int) -> None:
        """Drop entries up to `index`, but keep what followers need, within the bounds of the options."""
        if not self.incoming.installing:
            options = self.options
            held = self.followers.needed(now_ns)
            self.log.shorten(index, held, options.keep_log_bytes, options.max_log_bytes)

    def compact_unneeded(self, now_ns: int, index: int) -> None:
        """Like `compact`, but keep only the entries that a live follower lacks."""
        if not self.incoming.installing:
            self.log.shorten(index, self.followers.needed(now_ns), 0, self.options.max_log_bytes)

    def compact_all(self, index: int) -> None:
        """Drop every entry up to `index`. Followers that lack one get a snapshot."""
        if not self.incoming.installing:
            self.log.shorten(index, index, 0, 0)

    def compaction_index(self) -> int:
        """The highest index whose dropping is durable."""
        return self.log.compacted

    # -- snapshots

    def snapshot_chunk(self, now_ns: int, request: SnapshotRead, chunk: SnapshotChunk | None) -> None:
        """The host's answer: send it on, or start again where that snapshot is gone."""
        self.followers.snapshot_chunk(now_ns, request, chunk)

    def snapshot_refused(self, now_ns: int) -> None:
        """Nothing is being installed any more."""
        self.incoming.refused(now_ns)

    # -- looking inside

    @abc.abstractmethod
    def flaw(self) -> str:
        """What the parts contradict each other in; empty where nothing does."""

    def check(self) -> None:
        """Audit every invariant that can be seen without walking the log."""
        if flaw := self.log.flaw() or self.followers.flaw() or self.flaw():
            raise self.history.broken(flaw)

    def deep_check(self) -> None:
        """Audit the whole log too."""
        self.check()
        if flaw := self.log.flaw_within():
            raise self.history.broken(flaw)

    def status(self) -> Mapping[str, Any]:
        """For people and dashboards; a protocol adds who it is and what it knows."""
        log = self.log
        return {
            "commit": log.commit,
            "applied": log.commit,
            "last": log.last,
            "last_term": log.last_term,
            "durable": log.durable,
            "base": log.base,
            "log_bytes": log.size_bytes,
            "uncommitted_bytes": log.uncommitted_bytes,
            "dropped": dict(sorted(self.dropped.items())),
            "peers": self.followers.status(),
        }
