"""The base class of log-based replication cores."""

import abc
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

from comity.replica.core import Core, CoreContext, Recovered, SharedBuffer
from comity.replica.effects import NodeId, Record, SnapshotChunk, SnapshotRead
from comity.replica.logged.durability import DurabilityTracker
from comity.replica.logged.durable import DurableLog
from comity.replica.logged.heartbeats import LONG_AGO_NS
from comity.replica.logged.options import LogOptions
from comity.replica.logged.recovery import LogRecovery, entry_records
from comity.replica.logged.replicator import Replicator
from comity.replica.logged.snapshots import IncomingSnapshot
from comity.replica.report import Report

Handler = Callable[[int, NodeId, Any], None]
"""A message handler, called with (now_ns, sender, message)."""

LARGE_ENTRY_BYTES = 16 << 20
"""The most that a new proposal counts towards `max_uncommitted_bytes` when deciding whether to accept it."""


class LoggedCore(Core):
    """The base class of a replica in a log-based protocol. Subclasses add the rules for leadership,
    commitment and reads.
    """

    protocol: ClassVar[str]
    """The protocol's name, used in log events and error messages."""
    log_type: ClassVar[type[DurableLog]] = DurableLog
    options: LogOptions
    followers: Replicator
    """Sends entries and snapshots to other replicas, and tracks their progress."""
    incoming: IncomingSnapshot
    """The state of receiving a snapshot."""

    def __init__(self, context: CoreContext, recovered: Recovered, replay: LogRecovery) -> None:
        super().__init__()
        self.context = context
        self.node: NodeId = context.node
        self.fresh = not recovered.records and not recovered.applied
        """Whether this replica started with an empty disk, and so has never voted or acknowledged a leader's
        lease.
        """
        self.history = Report(self.protocol, context, self.protocol.replace("-", "_"))
        self.drop, self.dropped = self.history.drop, self.history.dropped
        self.disk = DurabilityTracker(self.effects, self.history)
        self.reply = self.disk.reply
        self.log = self.log_type(replay.log, recovered.applied, replay.recorded[0], self.disk)
        self.recorded_base = replay.recorded
        """The highest compaction point (index, term) found in the WAL at startup."""

    def hasten_commit_notice(self, now_ns: int) -> None:
        """Have the next `take` send the commit index, if the protocol is delaying that notice."""

    @property
    @abc.abstractmethod
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The earliest deadline among the core's timers."""

    @property
    def end(self) -> tuple[int, int]:
        """(term, index) of the last entry."""
        return self.log.last_term, self.log.last

    @property
    def other_history_ns(self) -> int:
        """When this replica last refused a candidate for having another history."""
        return LONG_AGO_NS

    def overload_reason(self, payload: bytes) -> str:
        """Return why `payload` must be rejected for backpressure, or "" if it fits.

        With nothing uncommitted, a proposal of any size fits. A large one counts as `LARGE_ENTRY_BYTES`, or a
        steady stream of small ones would keep it out forever.
        """
        waiting = self.log.uncommitted_bytes
        over_limit = (
            waiting and waiting + min(len(payload), LARGE_ENTRY_BYTES) > self.options.max_uncommitted_bytes
        )
        return f"{waiting} bytes are waiting to be committed" if over_limit else ""

    def awaited(self, now_ns: int, peer: NodeId) -> None:
        """Note that clients of `peer` are waiting for a commit."""
        self.followers.on_clients_waiting(now_ns, peer)

    # -- the WAL

    def entries(self, most_bytes: int) -> Sequence[Record]:
        """Return the WAL records of all entries for a new segment, or an empty list if they exceed
        `most_bytes`.
        """
        return entry_records(self.log, most_bytes)

    def shared_buffers(self) -> Sequence[SharedBuffer]:
        return [self.log]

    def compact(self, now_ns: int, index: int) -> None:
        """Drop entries up to `index`, unless a snapshot is being installed.

        At least `keep_log_bytes` are kept, and what live followers still need, see `Replicator.compact`.
        """
        if not self.incoming.installing:
            self.followers.compact(now_ns, index, self.options.keep_log_bytes)

    def compact_unneeded(self, now_ns: int, index: int) -> None:
        """Like `compact`, but ignore `keep_log_bytes`: keep only the entries that a live follower lacks."""
        if not self.incoming.installing:
            self.followers.compact(now_ns, index, 0)

    def compact_all(self, index: int) -> None:
        """Drop every entry up to `index`, unless a snapshot is being installed. Followers that lack one will
        get a snapshot.
        """
        if not self.incoming.installing:
            self.followers.backlog.clear()
            self.log.shorten(index, index, 0, 0)

    def stored_backlog_bytes(self) -> int:
        return self.followers.backlog.size_bytes

    def compaction_index(self) -> int:
        """Return the highest index whose compaction record is durable."""
        return self.log.compacted

    # -- snapshots

    def snapshot_chunk(self, now_ns: int, request: SnapshotRead, chunk: SnapshotChunk | None) -> None:
        """Send a follower the snapshot chunk that the host has read, or restart the transfer if the snapshot
        is gone.
        """
        self.followers.snapshot_chunk(now_ns, request, chunk)

    def snapshot_refused(self, now_ns: int) -> None:
        """Abandon the incoming snapshot after the host rejected a chunk."""
        self.incoming.on_rejected(now_ns)

    # -- introspection

    @abc.abstractmethod
    def find_violation(self) -> str:
        """Describe a violated protocol-specific invariant, or return ""."""

    def check(self) -> None:
        """Check the invariants that need no scan of the log."""
        if violation := self.log.flaw() or self.followers.find_violation() or self.find_violation():
            raise self.history.broken(violation)

    def deep_check(self) -> None:
        """Check all invariants, including those that need a scan of the log."""
        self.check()
        if violation := self.log.flaw_within():
            raise self.history.broken(violation)

    def status(self) -> Mapping[str, Any]:
        """Return log positions and follower progress. Subclasses add their role and membership."""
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
