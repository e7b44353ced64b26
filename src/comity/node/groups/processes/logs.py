"""The two ends of a log. Their positions are in memory and never go back, whatever happens to the rows.

All times here are on the clock of `Exchange`, which stands still during an outage.
"""

from collections import deque
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from comity.node.groups.processes.rows import Append, Head, Part, Process
from comity.units import KIB, MIB, SECOND_NS

RETENTION_NS = 30 * SECOND_NS
"""How long a part is kept, and the log of a silent process."""
MAX_LOG_BYTES = 32 * MIB
MAX_PART_BYTES = 512 * KIB
HEARTBEAT_NS = 2 * SECOND_NS


class _StoredPart(NamedTuple):
    written_ns: int
    size_bytes: int


@dataclass(eq=False)
class LogWriter:
    """The log of this process."""

    id: bytes
    process: Process
    stored: Head | None = None
    """The head of the last commit that is known to have succeeded."""
    pending: Append | None = None
    """The next commit. It is repeated unchanged, so it does not matter which attempt succeeds."""
    gaps: int = 0
    """See `Head.gaps`."""
    _unsent: deque[Part] = field(default_factory=deque)
    _kept: deque[_StoredPart] = field(default_factory=deque)
    """The parts that the log has after `pending`. Their sizes add up to `_kept_bytes`."""
    _kept_bytes: int = 0
    _written_ns: int = 0

    @property
    def is_sending(self) -> bool:
        """Whether a batch is not known to be stored whole."""
        return bool(self._unsent) or (self.pending is not None and self.pending.part is not None)

    def add(self, batch: bytes, row_bytes: int) -> None:
        """Queue a batch, in parts that fit into rows of this size."""
        # The first commit requires only that there is no head, so it could succeed again after a removal.
        assert self.stored is not None
        size = min(MAX_PART_BYTES, row_bytes // 2)
        for at in range(0, len(batch), size):
            self._unsent.append(Part(at == 0, at + size >= len(batch), batch[at : at + size]))

    def prepare(
        self, now_ns: int, readers: Collection[bytes], *, is_quiet: bool, leaves: bool, skips: bool = False
    ) -> None:
        """Set `pending` if there is anything to store or to delete, or a heartbeat is due.

        A log that `is_quiet` keeps no parts and has no heartbeat. With `skips`, it shows its readers a gap.
        """
        assert self.pending is None
        assert is_quiet or not skips
        last = self.stored or Head(self.process, 0, 0, {}, 0, has_left=False)
        if is_quiet:
            self._unsent.clear()
        is_due = bool(self._kept) if is_quiet else now_ns - self._written_ns >= HEARTBEAT_NS
        starts = {reader: last.readers.get(reader, last.end) for reader in readers}
        has_changed = (starts, self.gaps, leaves) != (last.readers, last.gaps, last.has_left)
        if not (self.stored is None or self._unsent or is_due or has_changed or skips):
            return
        kept, end = self._kept, last.end
        first, part = end - len(kept), self._unsent.popleft() if self._unsent else None
        if part is not None:
            kept.append(_StoredPart(now_ns, len(part.data)))
            self._kept_bytes, end = self._kept_bytes + len(part.data), end + 1
        oldest_ns = now_ns - RETENTION_NS
        while kept and (is_quiet or self._kept_bytes > MAX_LOG_BYTES or kept[0].written_ns < oldest_ns):
            self._kept_bytes -= kept.popleft().size_bytes
        head = Head(self.process, last.commits + 1, end + 1 if skips else end, starts, self.gaps, leaves)
        self.pending, self._written_ns = Append(head, part, range(first, end - len(kept))), now_ns

    def on_stored(self) -> None:
        """Record that `pending` has succeeded."""
        assert self.pending is not None
        self.stored, self.pending = self.pending.head, None


@dataclass(eq=False)
class LogReader:
    """The position of this process in the log of another."""

    head: Head
    """The newest that was seen."""
    heard_ns: int
    """When it was first seen."""
    position: int | None = None
    """The number of the next part, or None until the log names this process as a reader."""
    exists: bool = True
    """Whether the last poll has found the log."""
    _partial: list[bytes] = field(default_factory=list)
    """The parts of an unfinished batch, from its first."""

    @property
    def is_present(self) -> bool:
        """Whether the other process may still be running."""
        return self.exists and not self.head.has_left

    @property
    def is_behind(self) -> bool:
        """Whether the log has unread parts."""
        return self.position is not None and self.position < self.head.end

    def read(self, parts: Mapping[int, Part]) -> Iterator[bytes | None]:
        """Advance over the result of a poll. Yield each batch that it completes, and None for each gap."""
        if self.is_behind and not parts:
            self.position, self._partial = self.head.end, []
            yield None
        for number, part in parts.items():
            if number != self.position:
                self._partial = []
                yield None
            self.position = number + 1
            if part.is_first or self._partial:
                self._partial.append(part.data)
                if part.is_last:
                    whole, self._partial = b"".join(self._partial), []
                    yield whole
