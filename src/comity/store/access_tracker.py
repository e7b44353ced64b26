"""Which keys were used lately, so that a cache lets go of the others. Each replica sees its own reads."""

from __future__ import annotations

from collections.abc import Sequence

FEWEST = 1000


class AccessTracker:
    """Counts reads of keys in two generations: who is in neither was not used for long."""

    __slots__ = ("before", "most", "older", "recent", "since")

    def __init__(self) -> None:
        self.recent: dict[bytes, int] = {}
        self.older: dict[bytes, int] = {}
        self.most = FEWEST
        """So many keys make a generation."""
        self.since = 0
        """At which index of the log the generation began; what was written since counts as used."""
        self.before = 0
        """The same of the one before."""

    def note(self, commands: Sequence[list[bytes]], index: int) -> None:
        """These reads were carried out."""
        recent = self.recent
        for args in commands:
            for key in args[1:] if args[0].upper() == b"MGET" else args[1:2]:
                recent[key] = recent.get(key, 0) + 1
        if len(recent) > self.most:
            self.older, self.recent = recent, {}
            self.before, self.since = self.since, index

    def age(self, key: bytes, written: int) -> tuple[int, int]:
        """The lower, the longer ago it was used."""
        if key in self.recent or written > self.since:
            return 2, written
        return int(key in self.older or written > self.before), written

    def count(self, key: bytes, written: int) -> tuple[int, int]:
        """The lower, the more seldom it is used."""
        return 2 * self.recent.get(key, 0) + self.older.get(key, 0), written
