"""Answers a backup's request for log entries: from its buffer, or else from the log that a replica keeps."""

from collections.abc import Callable
from functools import partial

from comity.node.groups.log.old_entries import OldEntries, oldest_index, place_in_wal, read_entries
from comity.node.groups.log.replica import LogReplica
from comity.node.groups.router import KeyRouter
from comity.node.runtime.backup_buffer import ENTRY_BYTES, BackupBuffer, Tail
from comity.node.runtime.messages.backup import ANY_TERM, CHECKSUM_PREFIX, Fetch, Fetched, Position
from comity.replica import Committed, EntryKind
from comity.replica.logged.segment_backlog import SegmentBacklog

MAX_OLD_LOGS = 16
"""The number of kept logs that one request reads. The others get no entries until a later request."""


def _stand_in(group: LogReplica, index: int) -> list[Committed] | None:
    """Return the reply for an expired entry, if its checksum is known. See `CHECKSUM_PREFIX`."""
    backlog = group.backlog
    if not isinstance(backlog, SegmentBacklog) or index != backlog.oldest:
        return None
    term, checksum = backlog.checksums.get(index, (0, 0))
    return [Committed(index, term, EntryKind.NOOP, CHECKSUM_PREFIX + b"%d" % checksum)] if checksum else None


class LogFetch:
    """One `Fetch`, for about `max_bytes`. `found` is its reply, unless `needs_old_entries`."""

    def __init__(self, request: Fetch, router: KeyRouter, buffer: BackupBuffer, max_bytes: int) -> None:
        self.found: Fetched = {}
        self._router = router
        self._unread: list[tuple[LogReplica, Position, int]] = []
        for number, (position, last) in request.wanted.items():
            group = router.replicas.get(number)
            if not isinstance(group, LogReplica) or group.installing_snapshot:
                continue
            tail = buffer.tails.get(number) or Tail((group.machine.applied_term, group.machine.applied))
            # A reader that has nothing yet is better served by a snapshot than by the whole log.
            if position != (0, 0) and oldest_index(group) <= position[1] < tail.base[1]:
                self.found[number] = []
                self._unread.append((group, position, last))
            else:
                entries = self.found[number] = tail.entries_after(position, last, max_bytes)
                max_bytes -= sum([len(entry.payload) + ENTRY_BYTES for entry in entries or ()])
                if entries is None and position == (ANY_TERM, last - 1):
                    self.found[number] = _stand_in(group, last)
        self._bytes_left = max_bytes

    @property
    def needs_old_entries(self) -> bool:
        """Whether the reply must wait for `read_old_entries`."""
        return bool(self._unread) and self._bytes_left > 0

    def read_old_entries(self, answer: Callable[[Fetched], None]) -> None:
        """Read the entries that precede the buffer, and pass the whole reply to `answer`.

        The logs that are furthest behind in the WAL come first, and may fill the reply. That keeps all of
        them close enough together to share one pass over the segments.
        """
        self._unread.sort(key=lambda each: place_in_wal(each[0], each[1][1]))
        del self._unread[MAX_OLD_LOGS:]
        self._read_next(answer)

    def _read_next(self, answer: Callable[[Fetched], None]) -> None:
        while self.needs_old_entries:
            group, (term, after), last = self._unread.pop(0)
            if self._router.replicas.get(group.number) is group:  # It may have left during an earlier read.
                done = partial(self._on_read, group.number, term, last, answer)
                read_entries(group.jobs, group, after, self._bytes_left if last > after + 1 else 1, done)
                return
        answer(self.found)

    def _on_read(
        self, number: int, term: int, last: int, answer: Callable[[Fetched], None], old: OldEntries | None
    ) -> None:
        if old is None or term not in (ANY_TERM, old.previous_term):
            self.found[number] = None
        else:
            entries = self.found[number] = [entry for entry in old.entries if entry.index <= last]
            self._bytes_left -= sum([len(entry.payload) + ENTRY_BYTES for entry in entries])
        self._read_next(answer)
