"""Tracks recent key accesses for LRU and LFU eviction. Each replica sees only its own reads."""

from __future__ import annotations

from collections.abc import Sequence

MIN_GENERATION_KEYS = 1000
"""The initial value of `AccessTracker.generation_keys`."""


class AccessTracker:
    """Read counts and last reads per key, for the current period and the one before it. A new period
    (generation) starts when enough distinct keys have been read, and the counts of the oldest one are then
    dropped.
    """

    __slots__ = ("generation_keys", "older_indexes", "older_reads", "recent_indexes", "recent_reads")

    def __init__(self) -> None:
        self.recent_reads: dict[bytes, int] = {}
        self.older_reads: dict[bytes, int] = {}
        self.generation_keys = MIN_GENERATION_KEYS
        """A new generation starts when more distinct keys than this have been read."""
        self.recent_indexes: dict[bytes, int] = {}
        self.older_indexes: dict[bytes, int] = {}
        """For each generation, the log index at which each key was last read."""

    def record_reads(self, commands: Sequence[list[bytes]], index: int) -> None:
        """Count the keys of read commands that were executed at log index `index`: all keys of MGET, and the
        first argument of any other command.
        """
        recent = self.recent_reads
        for args in commands:
            for key in args[1:] if args[0].upper() == b"MGET" else args[1:2]:
                recent[key] = recent.get(key, 0) + 1
                self.recent_indexes[key] = index
        if len(recent) > self.generation_keys:
            self.older_reads, self.recent_reads = recent, {}
            self.older_indexes, self.recent_indexes = self.recent_indexes, {}

    def lru_rank(self, key: bytes, written: int) -> tuple[int, int]:
        """Return a sort key that puts the least recently used key first. `written` is the index of its last
        write.
        """
        read = self.recent_indexes.get(key) or self.older_indexes.get(key, 0)
        return max(written, read), read

    def lfu_rank(self, key: bytes, written: int) -> tuple[int, int]:
        """Return a sort key that puts the least frequently used key first."""
        return 2 * self.recent_reads.get(key, 0) + self.older_reads.get(key, 0), written
