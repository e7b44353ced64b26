"""The result of an import: how many keys arrived, and what did not."""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from itertools import starmap
from typing import NamedTuple

from comity.ops.transfer.spool import temporary_cipher

NO_DATABASE = -1
"""Stands for the database of something that is not a key, such as a function library."""
SORTED_REJECTIONS = 20_000
"""Rejections are ordered in batches of this size, because the file cannot order encrypted keys."""
FIRST_KEYS = 20


class Rejection(NamedTuple):
    """A key, or something else, that was not imported."""

    database: int
    key: bytes
    reason: str


class ImportReport:
    """Collects the result. Rejections go to an encrypted temporary file: there can be one for every key."""

    def __init__(self) -> None:
        self.keys = 0
        """The number of keys that arrived."""
        self.first_keys: list[tuple[int, bytes]] = []
        """The databases and names of the first `FIRST_KEYS` of them."""
        self.changing = 0
        """The number of changes that the last pass over a running source found. It is 0 in a dry run."""
        self.different: list[tuple[int, bytes]] = []
        """The (database, key) pairs that were read back with another value than was written."""
        self.skipped_databases: set[int] = set()
        """The databases that have keys but were not selected."""
        self.unlisted_databases = ""
        """Why the source may have keys in databases that it did not list, if it may."""
        self.unlisted_search_features: list[str] = []
        """What the source's indexes may use without saying so. It does not make the import incomplete."""
        self.left_behind: list[str] = []
        """The source's users, settings and modules that the destination lacks. Neither do these."""
        self._has_rejections = False
        self._cipher = temporary_cipher()
        self._table = sqlite3.connect("")
        self._table.execute("CREATE TABLE rejected (db, key, reason, PRIMARY KEY (db, key)) WITHOUT ROWID")

    def reject(self, database: int, key: bytes, reason: str) -> None:
        """Record that a key did not arrive."""
        self._has_rejections = True
        row = database, self._cipher.encrypt_name(key), self._cipher.encrypt(reason.encode(errors="replace"))
        self._table.execute("REPLACE INTO rejected VALUES (?, ?, ?)", row)

    def withdraw_rejection(self, database: int, key: bytes) -> None:
        """Forget a key's rejection, if it has one, because the key has since been written or deleted."""
        if self._has_rejections:
            name = database, self._cipher.encrypt_name(key)
            self._table.execute("DELETE FROM rejected WHERE db = ? AND key = ?", name)

    def add_keys(self, database: int, keys: Sequence[bytes]) -> None:
        """Record that keys have arrived."""
        self.keys += len(keys)
        self.first_keys += [(database, key) for key in keys[: FIRST_KEYS - len(self.first_keys)]]
        for key in keys if self._has_rejections else ():
            self.withdraw_rejection(database, key)

    def is_rejected(self, database: int, key: bytes) -> bool:
        """Return whether a key has a rejection."""
        if not self._has_rejections:
            return False
        name = database, self._cipher.encrypt_name(key)
        return bool(self._table.execute("SELECT 1 FROM rejected WHERE db = ? AND key = ?", name).fetchall())

    def withdraw_rejections(self, is_gone: Callable[[int, bytes], bool]) -> None:
        """Forget the rejections of the keys that no longer exist."""
        self._table.create_function("is_gone", 2, lambda db, key: is_gone(db, self._cipher.decrypt_name(key)))
        self._table.execute("DELETE FROM rejected WHERE is_gone(db, key)")

    def add_difference(self, database: int, key: bytes) -> None:
        """Record that a key was read back with another value than was written."""
        self.different.append((database, key))

    def rejections(self, max_count: int = -1) -> Iterator[Rejection]:
        """Yield the rejections, ordered by database, and by key unless there are very many."""
        if not self._has_rejections:
            return
        rows = self._table.execute("SELECT * FROM rejected ORDER BY db LIMIT ?", (max_count,))
        while batch := rows.fetchmany(SORTED_REJECTIONS):
            yield from sorted(starmap(self._decrypted, batch))

    def _decrypted(self, database: int, key: bytes, reason: bytes) -> Rejection:
        return Rejection(database, self._cipher.decrypt_name(key), self._cipher.decrypt(reason).decode())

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
