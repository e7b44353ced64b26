"""Logs of recent delta batches, one per origin (the writing replica), kept for replicas that have not
received them.
"""

from collections import deque
from collections.abc import Iterable
from heapq import merge
from itertools import chain
from typing import Any

from comity.protocols.gossip.backlog import DeltaBacklog
from comity.protocols.gossip.messages import Batch
from comity.protocols.gossip.records import Bookkeeping, Logged, decode_logged, delta_key, encode
from comity.protocols.gossip.states import States
from comity.protocols.gossip.vectors import Counts
from comity.replica import NEVER, NodeId
from comity.replica.core import UNSHARED_BYTES
from comity.replica.registers import DurabilityTracker


class LogEntry:
    """A batch in a delta log."""

    __slots__ = ("batch", "delivered_ns", "position", "size_bytes")

    def __init__(self, position: int, batch: Batch, since_ns: int) -> None:
        self.position = position
        """The batch's position in this replica's delivery order, across all origins."""
        self.batch = batch
        self.delivered_ns = since_ns
        self.size_bytes = batch.size_bytes


class DeltaLog:
    """The latest batches of one origin, oldest first and without gaps."""

    __slots__ = ("entries", "floor", "share_bytes", "size_bytes")

    def __init__(self, floor: int) -> None:
        self.floor = floor
        """The origin's write counter just before the oldest logged batch. A replica that is behind it needs a
        full state transfer.
        """
        self.entries: deque[LogEntry] = deque()
        self.size_bytes, self.share_bytes = 0, UNSHARED_BYTES

    @property
    def last(self) -> int:
        """The origin's write counter at the end of the newest batch, or at the start of the log if it is
        empty.
        """
        return self.entries[-1].batch.last if self.entries else self.floor

    def append(self, entry: LogEntry) -> None:
        self.entries.append(entry)
        self.size_bytes += entry.size_bytes

    def pop(self) -> Batch:
        """Remove and return the oldest batch."""
        held = self.entries.popleft()
        self.size_bytes -= held.size_bytes
        self.floor = held.batch.last
        return held.batch

    def entries_after(self, counter: int) -> list[LogEntry]:
        """Return the logged batches that contain writes after the origin's write `counter`, oldest first."""
        found: list[LogEntry] = []
        for held in reversed(self.entries):
            if held.batch.last <= counter:
                break
            found.append(held)
        found.reverse()
        return found


class DeltaLogs:
    """The delta logs of all origins. Each log ends at its origin's entry in the version vector."""

    def __init__(
        self, metadata: Bookkeeping, disk: DurabilityTracker, states: States, backlog: DeltaBacklog
    ) -> None:
        self.backlog = backlog
        self.metadata = metadata
        self.disk = disk
        self.states = states
        self.by_origin: dict[int, DeltaLog] = {}
        for origin in sorted(metadata.vector):
            self.recover(origin)

    def recover(self, origin: NodeId) -> None:
        """Load an origin's log from storage, following `Batch.previous` back from the newest batch."""
        found: list[Logged] = []
        last = self.metadata.vector[origin]
        while last and (logged := self.disk.recovered(delta_key(origin, last), decode_logged, None)):
            found.append(logged)
            last = logged.batch.previous
        log = self.by_origin[origin] = DeltaLog(last)
        for logged in reversed(found):
            log.append(LogEntry(logged.position, logged.batch, 0))
            self.states.retain(logged.batch)

    def append(self, now_ns: int, batch: Batch, max_bytes: int) -> None:
        """Log an applied batch and advance the version vector.

        The origin's oldest batches are evicted while its log exceeds `max_bytes`, but the newest always
        stays.
        """
        metadata, origin = self.metadata, batch.origin
        log = self.by_origin.get(origin)
        if log is None:
            log = self.by_origin[origin] = DeltaLog(batch.previous)
        metadata.position += 1
        log.append(LogEntry(metadata.position, batch, now_ns))
        self.states.retain(batch)
        self.disk.put(delta_key(origin, batch.last), encode(Logged(metadata.position, batch)))
        metadata.vector[origin] = batch.last
        while log.size_bytes > min(max_bytes, log.share_bytes) and len(log.entries) > 1:
            self.backlog.add(now_ns, Logged(log.entries[0].position, log.entries[0].batch))
            self.forget_oldest(log)

    def forget_oldest(self, log: DeltaLog) -> None:
        """Remove the oldest batch of `log` from memory and storage."""
        batch = log.pop()
        self.disk.put(delta_key(batch.origin, batch.last), None)
        self.states.release(batch)

    def forget_all(self) -> None:
        """Remove all logs from memory and storage."""
        for log in self.by_origin.values():
            while log.entries:
                self.forget_oldest(log)
        self.by_origin.clear()
        self.backlog.clear()

    def forget_stable(self) -> None:
        """Remove the causally stable batches, which every replica has."""
        for origin in sorted(self.by_origin):
            log = self.by_origin[origin]
            limit = self.metadata.stable.get(origin, 0)
            while log.entries and log.entries[0].batch.last <= limit:
                self.forget_oldest(log)

    def evicted_are_stable(self) -> bool:
        """Return True if all writes that were evicted from the logs are causally stable."""
        return all(self.metadata.stable.get(origin, 0) >= log.floor for origin, log in self.by_origin.items())

    def skip_to_vector(self) -> None:
        """Restart the logs that end before the version vector, after a state transfer has advanced it."""
        for origin, count in sorted(self.metadata.vector.items()):
            log = self.by_origin.setdefault(origin, DeltaLog(count))
            if log.last < count:
                while log.entries:
                    self.forget_oldest(log)
                log.floor = count

    def is_behind(self, reported: Counts) -> bool:
        """Return True if a peer with the version vector `reported` needs batches that are no longer kept."""
        for origin, log in self.by_origin.items():
            have = reported.get(origin, 0)
            if have < log.floor and (
                have < self.metadata.stable.get(origin, 0) or not self.backlog.covers(origin, have, log.floor)
            ):
                return True
        return False

    def missing_batches(self, reported: Counts, max_bytes: int) -> tuple[list[Batch], bool, bool]:
        """Return (batches, more, behind) for a peer whose version vector is `reported`.

        The batches are in a valid delivery order. `more` means that `max_bytes` cut the list short. `behind`
        means that the peer needs batches that are no longer logged; the list is then empty.
        """
        if self.is_behind(reported):
            return [], False, True
        found: list[Iterable[LogEntry]] = []
        for origin in sorted(self.by_origin):
            log = self.by_origin[origin]
            have = reported.get(origin, 0)
            if have < log.floor:
                evicted = self.backlog.batches_after(origin, have)
                found.append(chain((LogEntry(each.position, each.batch, 0) for each in evicted), log.entries))
            elif have < log.last:
                found.append(log.entries_after(have))
        batches: list[Batch] = []
        size_bytes = 0
        for held in merge(*found, key=lambda held: held.position):
            if batches and size_bytes + held.size_bytes > max_bytes:
                return batches, True, False
            batches.append(held.batch)
            size_bytes += held.size_bytes
        return batches, False, False

    # -- introspection

    def lag(self, reported: Counts) -> tuple[int, int]:
        """Return the replication lag of a peer whose version vector is `reported`.

        That is the number of writes that it lacks, and the time at which the oldest one still logged was
        delivered here (or `NEVER`).
        """
        vector = self.metadata.vector
        writes = sum(max(vector.get(origin, 0) - reported.get(origin, 0), 0) for origin in self.by_origin)
        missing = [log.entries_after(reported.get(origin, 0)) for origin, log in self.by_origin.items()]
        return writes, min((held[0].delivered_ns for held in missing if held), default=NEVER)

    def status(self) -> dict[str, Any]:
        """Return the total size and length of the logs, for status output."""
        return {
            "log_bytes": sum(log.size_bytes for log in self.by_origin.values()),
            "backlog_bytes": self.backlog.size_bytes,
            "unstable_deltas": sum(len(log.entries) for log in self.by_origin.values()),
        }

    def is_held_up_by(self, counted: Counts) -> bool:
        """Return True if a peer with the version vector `counted` lacks the oldest batch of some log, which
        therefore cannot be trimmed.
        """
        return any(
            log.entries and counted.get(origin, 0) < log.entries[0].batch.last
            for origin, log in self.by_origin.items()
        )

    def find_violation(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        vector = self.metadata.vector
        if vector.keys() - self.by_origin.keys():
            return f"writes from {sorted(vector)} were delivered, but only {sorted(self.by_origin)} have logs"
        for origin, log in self.by_origin.items():
            if log.last != vector.get(origin, 0):
                return f"the log of {origin} ends at {log.last}, not at {vector.get(origin, 0)}"
            if log.entries and log.entries[0].batch.previous != log.floor:
                return (
                    f"the log of {origin} begins after {log.entries[0].batch.previous}, not after {log.floor}"
                )
            if bool(log.entries) != (log.size_bytes > 0):
                return f"the log of {origin} counts {log.size_bytes} bytes"
        return ""
