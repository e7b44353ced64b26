"""The holders of SQLite's locks. As on a real system, a lock ends with its thread or process."""

import sqlite3
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import Loop
from comity.blocks.programs.process.lives import Life
from comity.blocks.programs.threads.strands import Strand

Holder = Strand | Life
"""A life stands for its coroutines, which run on the loop's thread."""

_execute, _rollback = sqlite3.Cursor.execute, sqlite3.Connection.rollback
"""The real methods, which a run replaces."""


def ask(connection: sqlite3.Connection, sql: str) -> list[Any]:
    """Run a statement of the simulation's own, and return its rows as tuples."""
    return _execute(sqlite3.Cursor(connection), sql).fetchall()


def can_lock(connection: sqlite3.Connection, mode: str) -> bool:
    """Return whether it could begin a transaction that is IMMEDIATE or EXCLUSIVE now."""
    try:
        ask(connection, f"BEGIN {mode}")
    except sqlite3.Error:
        return False
    ask(connection, "ROLLBACK")
    return True


def holds_lock(connection: sqlite3.Connection) -> bool:
    """Return whether it holds any lock, even for reading. SQLite refuses a checkpoint to such a one."""
    try:
        ask(connection, "PRAGMA wal_checkpoint")
    except sqlite3.Error as error:
        return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_LOCKED
    return False


def _is_in_transaction(connection: sqlite3.Connection) -> bool:
    try:
        return connection.in_transaction
    except sqlite3.ProgrammingError:  # It was closed.
        return False


class FileLocks:
    """Notes who has last used each transaction, and each cursor, which holds a lock until its last row."""

    def __init__(self, loop: Loop) -> None:
        self._loop, self._threads = loop, loop.threads
        self._substitutes = Substitutes()
        self._transactions: dict[sqlite3.Connection, Holder] = {}
        self._cursors: WeakKeyDictionary[sqlite3.Cursor, Holder] = WeakKeyDictionary()

    def install(self, substitutes: Substitutes) -> None:
        """Serve until the substitutes end."""
        self._substitutes, self._threads.holds_file_lock = substitutes, self.are_held_by_caller
        substitutes.callback(self._transactions.clear)

    def watch[T](self, connection: sqlite3.Connection, run: Callable[[], T]) -> T:
        """Run a call of a connection, and note the locks that it may have taken."""
        life, changes = self._loop.life, connection.total_changes
        holder, was_open = self._threads.current or life, connection.in_transaction
        self._release_at_end(life)
        try:
            result = run()
        finally:
            if connection not in self._transactions:
                self._forget_ended()
            if _is_in_transaction(connection):
                self._transactions[connection] = holder
        if isinstance(result, sqlite3.Cursor):
            self._cursors[result] = holder
        if not connection.in_transaction:
            self._transactions.pop(connection, None)
            life.has_just_committed |= was_open or connection.total_changes > changes
        return result

    def are_held_by_caller(self) -> bool:
        """Return whether the coroutines of the calling process hold a lock."""
        return self._are_held_by(self._loop.life)

    def _are_held_by(self, life: Life) -> bool:
        if any(holder is life and _is_in_transaction(each) for each, holder in self._transactions.items()):
            return True
        cursors = [each for each, holder in self._cursors.items() if holder is life and each.description]
        return any(map(holds_lock, {each.connection for each in cursors}))

    def refuse_if_stuck(self) -> None:
        """Refuse to blame the program if a coroutine has waited for one that can only continue after it."""
        holders = {*self._transactions.values(), *self._cursors.values()} - {self._loop.life}
        if self._threads.current is None and any(
            isinstance(holder, Life) and holder.is_blocked and self._are_held_by(holder) for holder in holders
        ):
            call = "waiting for SQLite in a coroutine, while one of another process blocks in a transaction,"
            self._loop.refuse(call, "move the transaction to a thread, as with `asyncio.to_thread`")

    def _forget_ended(self) -> None:
        for ended in [each for each in self._transactions if not _is_in_transaction(each)]:
            del self._transactions[ended]

    # -- releasing, which Python allows only on the thread that has made a connection

    def _release_at_end(self, life: Life) -> None:
        if self not in life.endings and not (life.is_over or life.is_test):
            life.endings[self] = partial(self._threads.chores.append, partial(self._release, life))
        if (strand := self._threads.current) is not None and self not in strand.last_steps:
            strand.last_steps[self] = partial(self._release, strand)
            strand.exits.append(partial(self._bequeath, strand))

    def _release(self, holder: Holder) -> None:
        for cursor in [each for each, user in self._cursors.items() if user is holder]:
            with suppress(sqlite3.Error):  # Its connection was closed.
                _execute(cursor, "")  # That ends its last statement.
        for connection in [each for each, user in self._transactions.items() if user is holder]:
            del self._transactions[connection]
            with suppress(sqlite3.Error):
                _rollback(connection)

    def _bequeath(self, strand: Strand) -> None:
        """Pass a finished thread's locks to its process if others can use them. Release the rest."""
        for connection in [each for each, user in self._transactions.items() if user is strand]:
            if _is_in_transaction(connection) and self._allows_other_threads(connection):
                self._transactions[connection] = strand.life
        for cursor in [each for each, user in self._cursors.items() if user is strand]:
            if self._allows_other_threads(cursor.connection):
                self._cursors[cursor] = strand.life
        self._release(strand)

    def _allows_other_threads(self, connection: sqlite3.Connection) -> bool:
        """Only a trial shows `check_same_thread`."""
        successes = []

        def try_out() -> None:
            with suppress(sqlite3.Error):
                successes.append(connection.getlimit(sqlite3.SQLITE_LIMIT_LENGTH))

        with self._substitutes.suspended():
            (thread := threading.Thread(target=try_out, name="trial")).start()
            thread.join()
        return bool(successes)
