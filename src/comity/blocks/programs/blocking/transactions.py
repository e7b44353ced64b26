"""SQLite in a run: its locks wait in virtual time, and others can run between its statements.

Python cannot set SQLite's busy handler. So each call runs without a timeout, and is repeated after a virtual
sleep wherever SQLite would have called that handler. Connections stay the real objects, also older ones.
"""

import re
import sqlite3
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from typing import Any

from comity.blocks.programs.blocking.file_locks import FileLocks, ask, can_lock, holds_lock
from comity.blocks.programs.core.preemption import Call
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import Loop

User = sqlite3.Connection | sqlite3.Cursor

LONGEST_SLEEP_MS = 100
_COMMIT = re.compile(r"(?:\s|--.*|/\*(?s:.*?)\*/)*+(?:COMMIT|END|RELEASE)\b", re.IGNORECASE)
_QUERY = re.compile(r"\s*(?:SELECT|PRAGMA)\b", re.IGNORECASE)
_RETURNING = re.compile(r"\b(?:INSERT|REPLACE|UPDATE|DELETE)\b.*\bRETURNING\b", re.IGNORECASE | re.DOTALL)
_SETS_TIMEOUT = re.compile(r"\bPRAGMA\s+(?:\w+\.)?busy_timeout\b", re.IGNORECASE)
_PRIMARY_CODE = 0xFF


def _is_busy(error: sqlite3.Error) -> bool:
    return getattr(error, "sqlite_errorcode", 0) & _PRIMARY_CODE == sqlite3.SQLITE_BUSY


def _connection_of(user: User) -> sqlite3.Connection:
    return user.connection if isinstance(user, sqlite3.Cursor) else user


def _is_legacy(connection: sqlite3.Connection) -> bool:
    """Return whether `isolation_level` controls its transactions."""
    return not isinstance(connection.autocommit, bool)


def _would_deadlock(connection: sqlite3.Connection) -> bool:
    """Return whether a statement that found its file busy has read before, and cannot get the write lock.

    SQLite does not wait then, because the writer may be waiting for this reader; see `sqlite3_busy_handler`.
    """
    return holds_lock(connection) and (connection.in_transaction or not can_lock(connection, "IMMEDIATE"))


def _statements(script: str) -> Iterator[str]:
    start = 0
    for end in re.finditer(";", script):
        if sqlite3.complete_statement(statement := script[start : end.end()]):
            yield statement
            start = end.end()
    yield script[start:]


class Transactions:
    """Stands in for the methods of connections and cursors that run statements."""

    def __init__(self, loop: Loop) -> None:
        self._threads = loop.threads
        self._locks = FileLocks(loop)
        self._inside: set[tuple[int, int]] = set()
        """The threads that are in a real method, which may call another, and their connections, by `id`."""

    def install(self, substitutes: Substitutes) -> None:
        """Replace the methods."""
        methods: dict[str, Callable[..., Any]] = {
            "execute": self._execute,
            "executemany": self._execute_many,
            "executescript": self._execute_script,
            "commit": self._commit,
            "__exit__": self._leave,
        }
        for kind in (sqlite3.Connection, sqlite3.Cursor):
            for name, method in methods.items():
                substitutes.replace(kind, name, partial(self._enter, method))
        self._locks.install(substitutes)

    def _enter[T](self, method: Callable[..., T], real: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        if kwargs or (threading.get_ident(), id(_connection_of(args[0]))) in self._inside:
            return real(*args, **kwargs)
        return method(real, *args)

    # -- the methods

    def _execute[T](self, real: Callable[..., T], user: User, sql: str, /, *parameters: Any) -> T:
        connection, run = _connection_of(user), partial(real, user, sql, *parameters)
        if not isinstance(sql, str) or _SETS_TIMEOUT.search(sql):
            return run()
        if _COMMIT.match(sql):
            return self._call(connection, Call.COMMIT, run)
        if _RETURNING.search(sql):
            run = partial(self._run_returning, connection, run)
        return self._call(connection, Call.QUERY if _QUERY.match(sql) else Call.STATEMENT, run)

    def _run_returning[T](self, connection: sqlite3.Connection, run: Callable[[], T]) -> T:
        """Without a transaction, it commits when its last row is fetched. That is too late to wait."""
        is_automatic = connection.isolation_level is None or not _is_legacy(connection)
        if is_automatic and not connection.in_transaction:
            ask(connection, "BEGIN EXCLUSIVE")
            ask(connection, "ROLLBACK")
        return run()

    def _execute_many[T](self, real: Callable[..., T], user: User, sql: str, rows: Iterable[Any], /) -> T:
        rest, current = iter(rows), list[Any]()

        def feed() -> Iterator[Any]:
            for row in chain(current.copy(), rest):  # A row that has found the file busy comes again.
                current[:] = [row]
                yield row

        return self._call(_connection_of(user), Call.STATEMENT, lambda: real(user, sql, feed()))

    def _execute_script[T](self, real: Callable[..., T], user: User, script: str, /) -> T:
        """Run its statements one by one, because those before a busy one must not be repeated."""
        if not isinstance(script, str) or "\0" in script:
            return real(user, script)  # It raises the usual error.
        connection = _connection_of(user)
        level, is_legacy = connection.isolation_level, _is_legacy(connection)
        cursor = self._call(connection, Call.COMMIT, partial(real, user, ""))  # It commits first.
        if is_legacy:
            connection.isolation_level = None  # A script begins no transaction by itself.
        try:
            for statement in _statements(script):
                sqlite3.Cursor(connection).execute(statement).fetchall()
        finally:
            if is_legacy and level is not None:
                connection.isolation_level = level
        return cursor

    def _commit(self, real: Callable[..., None], connection: sqlite3.Connection, /) -> None:
        self._call(connection, Call.COMMIT, partial(real, connection))

    def _leave[T](self, real: Callable[..., T], connection: sqlite3.Connection, /, *error: Any) -> T:
        if error == (None, None, None):
            try:  # The real method would roll back at the first busy commit.
                sqlite3.Connection.commit(connection)
            except sqlite3.Error as failure:
                real(connection, type(failure), failure, None)
                raise
        return real(connection, *error)

    # -- waiting

    def _call[T](self, connection: sqlite3.Connection, call: Call, run: Callable[[], T]) -> T:
        if call is not Call.COMMIT or connection.in_transaction:
            self._threads.give_way(call)
        slept_ms = 0
        while True:
            with self._attempt(connection) as timeout_ms:
                try:
                    return self._locks.watch(connection, run)
                except sqlite3.OperationalError as error:
                    if not (_is_busy(error) and timeout_ms):
                        raise
                    if call is not Call.COMMIT and _would_deadlock(connection):
                        raise
                    if slept_ms >= timeout_ms:
                        self._locks.refuse_if_stuck()
                        raise
            sleep_ms = min(1 + slept_ms // 2, LONGEST_SLEEP_MS, timeout_ms - slept_ms)
            self._threads.wait(None, sleep_ms / 1000)
            slept_ms += sleep_ms

    @contextmanager
    def _attempt(self, connection: sqlite3.Connection) -> Iterator[int]:
        """Let its statements fail instead of waiting, and yield its timeout in milliseconds."""
        self._inside.add(key := (threading.get_ident(), id(connection)))
        timeout_ms = 0
        with suppress(sqlite3.Error):  # The program's own call will fail too, or an authorizer objects.
            timeout_ms = ask(connection, "PRAGMA busy_timeout")[0][0]
            ask(connection, "PRAGMA busy_timeout = 0")
        try:
            yield timeout_ms
        finally:
            with suppress(sqlite3.Error):
                ask(connection, f"PRAGMA busy_timeout = {timeout_ms}")
            self._inside.discard(key)
