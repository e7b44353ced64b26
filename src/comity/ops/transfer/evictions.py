"""Finds out whether the destination has evicted keys during an import."""

import time
from itertools import groupby, islice

from comity.ops.transfer.ledger import PAGE_KEYS, Copied, CopyLedger
from comity.ops.transfer.target_limits import TargetLimits
from comity.ops.transfer.target_links import TargetLinks

CLOCK_MARGIN_MS = 5000
"""A key that expires this soon is not read back, because the destination's clock may be ahead."""


class EvictionCheck:
    """Compares the destination's counts of evicted keys. Every `database` is the destination's number.

    Where those counts may be incomplete, it also looks for each key that was written, if `may_read_all`.
    """

    def __init__(self, links: TargetLinks, limits: TargetLimits, *, may_read_all: bool) -> None:
        self._links = links
        self._before = self._counts()
        # A node of comity counts only the evictions in its own replicas.
        is_unsure = None in self._before or (limits.is_comity and limits.has_memory_limit())
        self._written = CopyLedger() if may_read_all and is_unsure else None

    @property
    def lists_keys(self) -> bool:
        """Whether `expect` does anything."""
        return self._written is not None

    def expect(self, database: int, key: bytes, expires_ms: int) -> None:
        """Note a key that is being written."""
        if self._written is not None:
            self._written.record(database, key, Copied(b"", expires_ms, 0))

    def forget(self, database: int, key: bytes) -> None:
        """Note that a key was deleted or rejected."""
        if self._written is not None:
            self._written.remove(database, key)

    def problem(self) -> str:
        """Return what was lost, or "". Call it only while no write is in flight."""
        if (evicted := sum(filter(None, self._counts())) - sum(filter(None, self._before))) > 0:
            return f"the destination evicted {evicted:,} keys during the import"
        if self._written is not None and (missing := self._count_missing(self._written)):
            return f"the destination no longer has {missing:,} imported keys, and may have evicted them"
        return ""

    def is_unknown(self) -> bool:
        """Return whether `problem` has no way to notice an eviction."""
        return self._written is None and None in self._counts()

    def close(self) -> None:
        """Delete the temporary file."""
        if self._written is not None:
            self._written.close()

    def _counts(self) -> list[int | None]:
        """Return each master's count, or None if its INFO is denied or lacks it."""
        counts = (fields.get("evicted_keys") for fields in self._links.info(b"stats").values())
        return [None if count is None else int(count) for count in counts]

    def _count_missing(self, written: CopyLedger) -> int:
        missing = 0
        for database, names in groupby(written.missed_by(1), key=lambda name: name[0]):
            rest = (key for _, key in names)
            while keys := list(islice(rest, PAGE_KEYS)):
                replies = self._links.repeat(database, [(b"EXISTS", key) for key in keys])
                absent = [key for key, reply in zip(keys, replies, strict=True) if reply == 0]
                horizon_ms = time.time() * 1000 + CLOCK_MARGIN_MS
                entries = written.look_up(database, absent).values()
                missing += sum(not 0 < entry.expires_ms <= horizon_ms for entry in entries)
        return missing
