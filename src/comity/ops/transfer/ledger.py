"""Remembers what a live import has copied. It uses a temporary file, so that memory does not grow.

SQLite creates that file with mode 0600 and removes its name at once. The keys in it are encrypted.
"""

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from comity.ops.transfer.spool import temporary_cipher

PAGE_KEYS = 500
"""The number of entries that `missed_by` reads per query."""


class Copied(NamedTuple):
    """The state of a key when it was last read."""

    fingerprint: bytes
    """A hash of the value, or of the reason why the key was rejected. It is empty while a collection is being
    written.
    """
    expires_ms: int
    """The expiry time in Unix milliseconds, or 0 for none."""
    scan: int
    """The number of the latest scan of all keys that had begun when the key was read."""


class CopyLedger:
    """A table from database and key to `Copied`."""

    def __init__(self) -> None:
        self._cipher = temporary_cipher()
        self._table = sqlite3.connect("", isolation_level=None, check_same_thread=False)
        self._table.execute("PRAGMA journal_mode = OFF")
        self._table.execute(
            "CREATE TABLE copied (db, key, digest, expires_ms, scan, PRIMARY KEY (db, key)) WITHOUT ROWID"
        )
        self._table.execute("BEGIN")  # One transaction spares a write of the file for each change.

    def look_up(self, database: int, keys: Sequence[bytes]) -> dict[bytes, Copied]:
        """Return the entries of those keys that have one."""
        names = {self._cipher.encrypt_name(key): key for key in keys}
        places = ",".join("?" * len(names))
        query = f"SELECT * FROM copied WHERE db = ? AND key IN ({places})"  # noqa: S608
        return {names[row[1]]: Copied(*row[2:]) for row in self._table.execute(query, (database, *names))}

    def record(self, database: int, key: bytes, copied: Copied) -> None:
        """Add or replace an entry."""
        row = database, self._cipher.encrypt_name(key), *copied
        self._table.execute("REPLACE INTO copied VALUES (?, ?, ?, ?, ?)", row)

    def remove(self, database: int, key: bytes) -> None:
        """Remove an entry."""
        name = database, self._cipher.encrypt_name(key)
        self._table.execute("DELETE FROM copied WHERE db = ? AND key = ?", name)

    def missed_by(self, scan: int) -> Iterator[tuple[int, bytes]]:
        """Yield the database and key of each entry that a scan missed. The table may change meanwhile."""
        query = "SELECT db, key FROM copied WHERE (db, key) > (?, ?) AND scan < ? ORDER BY db, key LIMIT ?"
        last = -1, b""
        while page := self._table.execute(query, (*last, scan, PAGE_KEYS)).fetchall():
            yield from ((database, self._cipher.decrypt_name(name)) for database, name in page)
            last = page[-1]

    def count_without(self, names: Iterable[tuple[int, bytes]]) -> int:
        """Return the number of entries, not counting those with the given database and key."""
        total = int(self._table.execute("SELECT count(*) FROM copied").fetchone()[0])
        return total - sum(len(self.look_up(database, [key])) for database, key in names)

    def close(self) -> None:
        """Delete the temporary file."""
        self._table.close()
