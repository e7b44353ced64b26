"""Participants for connections with the two-phase commit extension of the DB-API (PEP 249)."""

import inspect
import secrets
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from comity.blocks.commit import postgresql
from comity.pooling.transactions import IDLE, IN_TRANSACTION, driver_connection, libpq_status
from comity.system.forks import HomeProcess, after_fork, never_destroy

_FORMAT_ID = 0x636F6D69
"""The XA format ID of comity's transactions: "comi" in ASCII."""
_METHODS = ("xid", "tpc_begin", "tpc_prepare", "tpc_commit", "tpc_rollback", "tpc_recover")
BUSY = "the connection is in another transaction; commit it or roll it back first"
ENDED = "a statement failed, or the transaction or its connection has ended"


def kind_of(value: object) -> str:
    """Return the name of a value's class, for messages."""
    return f"{type(value).__module__}.{type(value).__name__}"


def new_xid(connection: Any, transaction_id: str) -> Any:
    """The databases of one server share their IDs, so each participant needs its own branch qualifier."""
    return connection.xid(_FORMAT_ID, transaction_id, secrets.token_hex(8))


def require_preparable(connection: Any) -> None:
    """PostgreSQL answers PREPARE TRANSACTION in a failed transaction with a rollback, and no error."""
    if (status := libpq_status(connection)) is not None:
        if status != IN_TRANSACTION:
            raise RuntimeError(ENDED)
        postgresql.show_warnings(connection)


class DriverParticipant:
    """Runs transactions on one connection, which must lead to `database` if that is given."""

    def __init__(self, connection: Any, database: str | None = None) -> None:
        self.connection = connection
        connection = self._connection
        kind = kind_of(connection)
        for name in _METHODS:
            if not callable(getattr(connection, name, None)):
                raise TypeError(f"{kind} does not support two-phase commit: it has no method {name}()")
        if inspect.iscoroutinefunction(connection.tpc_begin):
            raise TypeError(f"{kind} is asynchronous; use a synchronous connection")
        self._mutex = threading.Lock()
        self._home = HomeProcess(
            "this connection", "to use a participant after a fork, give it a function that connects"
        )
        self._current: str | None = None
        """The transaction that the connection is attached to."""
        self.database = (
            None if libpq_status(self._connection) is None else postgresql.check_server(connection)
        )
        if database not in (None, self.database):
            raise ValueError(f"the new connection leads to database {self.database!r}, not {database!r}")
        if self.database is None:
            try:
                connection.tpc_recover()
            except Exception as error:
                if type(error).__name__ == "NotSupportedError":  # Each driver defines its own class.
                    raise TypeError(f"{kind} does not support two-phase commit: {error}") from error
                raise

    @property
    def _connection(self) -> Any:
        """The driver's own connection, or None once its pool may lend it to someone else."""
        return driver_connection(self.connection)

    @property
    def _is_closed(self) -> bool:
        return self._connection is None or bool(getattr(self._connection, "closed", False))

    @property
    def may_be_lost(self) -> bool:
        """Whether an error calls for a new connection. PEP 249 has no way to ask an unknown driver."""
        return self._current is None and (self.database is None or self._is_closed)

    def begin(self, transaction_id: str) -> None:
        with self._mutex:
            self._require_idle()
            self._current = transaction_id  # First, so that `abort` can undo an interrupted start.
            try:
                self._connection.tpc_begin(new_xid(self._connection, transaction_id))
            except Exception:
                self._current = None
                raise

    def prepare(self, transaction_id: str) -> bool:
        with self._mutex:
            if self._current != transaction_id or self._is_closed:
                raise RuntimeError(ENDED)
            require_preparable(self._connection)
            with postgresql.confirmed_by_standbys(self._connection):
                self._connection.tpc_prepare()
            if self.database is None and all(xid[1] != transaction_id for xid in self._prepared()):
                raise RuntimeError("tpc_recover() does not list the transaction as prepared")
            return True

    def commit(self, transaction_id: str) -> None:
        with self._mutex, postgresql.confirmed_by_standbys(self._connection):
            self._finish(transaction_id, "tpc_commit")

    def abort(self, transaction_id: str) -> None:
        with self._mutex:
            self._finish(transaction_id, "tpc_rollback")

    def end(self, transaction_id: str) -> None:
        with self._mutex:
            if self._current == transaction_id:
                self._detach()

    def in_doubt(self) -> list[str]:
        with self._mutex:
            self._require_idle()
            return list(dict.fromkeys(xid[1] for xid in self._prepared()))

    def _finish(self, transaction_id: str, method: str) -> None:
        if self._current == transaction_id:
            try:
                getattr(self._connection, method)()
            except Exception:  # Its prepare may have failed, or a recovery may have finished it.
                if not self._detach():
                    raise
            else:
                self._current = None
                return
        self._require_idle()
        for xid in self._prepared():
            if xid[1] == transaction_id:
                try:
                    getattr(self._connection, method)(xid)
                except Exception as error:
                    postgresql.explain_refusal(error, xid)
                    raise
        if method == "tpc_commit" and self.database is not None:
            postgresql.wait_for_standbys(self._connection)  # An earlier attempt may have committed it.

    def _detach(self) -> bool:
        """Make the driver forget the current transaction, or else close the connection and return False.

        PEP 249 has no call for this, but psycopg lets an empty transaction replace a prepared one.
        """
        try:
            self._connection.tpc_begin(new_xid(self._connection, "detach"))
            self._connection.tpc_rollback()
        except Exception:  # noqa: BLE001 - each driver has its own errors
            with suppress(Exception):
                self._connection.close()
            return False
        finally:
            self._current = None
        return True

    def _prepared(self) -> list[Any]:
        """PostgreSQL lists the transactions of all databases, but can finish only those of this one."""
        return [
            xid
            for xid in self._connection.tpc_recover()
            if xid[0] == _FORMAT_ID and (self.database is None or xid.database == self.database)
        ]

    def _require_idle(self) -> None:
        self._home.check()
        if self._is_closed:
            raise ConnectionError(
                "the connection is closed; make a participant with a function that connects"
            )
        if self._current is not None or libpq_status(self._connection) not in (None, IDLE):
            raise RuntimeError(BUSY)


class ReconnectingParticipant:
    """Replaces a lost connection, but never between the start of a transaction and its vote."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        self._connect = connect
        self._mutex = threading.Lock()
        self._driver = self._open(None)
        self.database = self._driver.database
        self._is_inherited = False
        after_fork(self, ReconnectingParticipant._forget_parent)

    def _forget_parent(self) -> None:
        never_destroy(self._driver)  # A driver's destructor may end the parent's session.
        self._mutex, self._is_inherited = threading.Lock(), True

    def _leave_parent(self) -> None:
        """Open a forked child's own connection, on its first use."""
        if self._is_inherited:
            with self._mutex:
                if self._is_inherited:
                    self._driver, self._is_inherited = self._open(self.database), False

    @property
    def connection(self) -> Any:
        self._leave_parent()
        return self._driver.connection

    def begin(self, transaction_id: str) -> None:
        self._retry_if_lost(DriverParticipant.begin, transaction_id)

    def prepare(self, transaction_id: str) -> bool:
        return self._driver.prepare(transaction_id)

    def commit(self, transaction_id: str) -> None:
        self._retry_if_lost(DriverParticipant.commit, transaction_id)

    def abort(self, transaction_id: str) -> None:
        self._retry_if_lost(DriverParticipant.abort, transaction_id)

    def end(self, transaction_id: str) -> None:
        self._driver.end(transaction_id)

    def in_doubt(self) -> list[str]:
        return self._retry_if_lost(DriverParticipant.in_doubt)

    def _retry_if_lost[T](self, step: Callable[..., T], *arguments: str) -> T:
        self._leave_parent()
        with self._mutex:
            try:
                return step(self._driver, *arguments)
            except Exception:
                if not self._driver.may_be_lost:
                    raise
            with suppress(Exception):
                self.connection.close()
            self._driver = self._open(self.database)
            return step(self._driver, *arguments)

    def _open(self, database: str | None) -> DriverParticipant:
        connection = self._connect()
        try:
            return DriverParticipant(connection, database)
        except BaseException:
            with suppress(Exception):
                connection.close()
            raise
