"""The result of an import: how many keys arrived, and what did not."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from typing import NamedTuple

NO_DATABASE = -1
"""Stands for the database of something that is not a key, such as a function library."""


class Rejection(NamedTuple):
    """A key, or something else, that was not imported."""

    database: int
    key: bytes
    reason: str


class ImportReport:
    """Collects the result. Rejections go to a temporary file, because there can be one for every key."""

    def __init__(self) -> None:
        self.keys = 0
        """The number of keys that arrived."""
        self.changing = 0
        """The number of changes that the last pass over a running source found. It is 0 in a dry run."""
        self.different: list[tuple[int, bytes]] = []
        """The (database, key) pairs that were read back with another value than was written."""
        self.skipped_databases: set[int] = set()
        """The databases that have keys but were not selected."""
        self.unlisted_databases = ""
        """Why the source may have keys in databases that it did not list, if it may."""
        self._has_rejections = False
        self._table = sqlite3.connect("")
        self._table.execute("CREATE TABLE rejected (db, key, reason, PRIMARY KEY (db, key)) WITHOUT ROWID")

    def reject(self, database: int, key: bytes, reason: str) -> None:
        """Record that a key did not arrive."""
        self._has_rejections = True
        self._table.execute("REPLACE INTO rejected VALUES (?, ?, ?)", (database, key, reason))

    def withdraw_rejection(self, database: int, key: bytes) -> None:
        """Forget a key's rejection, if it has one, because the key has since been written or deleted."""
        if self._has_rejections:
            self._table.execute("DELETE FROM rejected WHERE db = ? AND key = ?", (database, key))

    def withdraw_rejections(self, is_gone: Callable[[int, bytes], bool]) -> None:
        """Forget the rejections of the keys that no longer exist."""
        self._table.create_function("is_gone", 2, is_gone)
        self._table.execute("DELETE FROM rejected WHERE is_gone(db, key)")

    def add_difference(self, database: int, key: bytes) -> None:
        """Record that a key was read back with another value than was written."""
        self.different.append((database, key))

    def rejections(self) -> Iterator[Rejection]:
        """Yield the rejections, ordered by database and key."""
        return map(Rejection._make, self._table.execute("SELECT * FROM rejected ORDER BY db, key"))

    @property
    def rejected_count(self) -> int:
        """The number of rejections."""
        return int(self._table.execute("SELECT count(*) FROM rejected").fetchone()[0])

    @property
    def is_complete(self) -> bool:
        """Whether everything arrived."""
        return not (self.rejected_count or self.different or self.changing)

    def close(self) -> None:
        """Delete the temporary file."""
        self._table.close()
