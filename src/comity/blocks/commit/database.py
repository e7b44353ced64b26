"""A participant for connections with the two-phase commit extension of the DB-API (PEP 249)."""

from __future__ import annotations

import inspect
import secrets
import threading
from collections.abc import Mapping
from contextlib import closing, suppress
from typing import Any

_FORMAT_ID = 0x636F6D69
"""The XA format ID of comity's transactions: "comi" in ASCII."""
_METHODS = ("xid", "tpc_begin", "tpc_prepare", "tpc_commit", "tpc_rollback", "tpc_recover")
_IDLE, _IN_TRANSACTION = 0, 2
"""Values of libpq's transaction status."""
_SERVER_QUERY = """SELECT current_database() AS name, pg_is_in_recovery() AS is_standby,
    current_setting('max_prepared_transactions')::int AS slots"""


class DatabaseParticipant:
    """Makes a DB-API connection, such as one of psycopg or psycopg2, a `Participant`.

    What the connection executes in a coordinator's `transaction` block is part of that transaction. It must
    be outside a transaction when the block or a recovery starts, and serves one of them at a time: give each
    thread its own. Raises `TypeError` if the driver has no two-phase commit, and `ValueError` if the
    PostgreSQL server cannot prepare transactions.
    """

    def __init__(self, connection: Any) -> None:
        kind = f"{type(connection).__module__}.{type(connection).__name__}"
        for name in _METHODS:
            if not callable(getattr(connection, name, None)):
                raise TypeError(f"{kind} does not support two-phase commit: it has no method {name}()")
        self._connection = connection
        if inspect.iscoroutinefunction(connection.tpc_begin):
            raise TypeError(f"{kind} is asynchronous; use a synchronous connection")
        self._mutex = threading.Lock()
        self._current: str | None = None
        """The transaction that the connection is attached to."""
        self._database = None if self._status() is None else self._check_postgresql()
        if self._database is None:
            try:
                connection.tpc_recover()
            except Exception as error:
                if type(error).__name__ == "NotSupportedError":  # Each driver defines its own class.
                    raise TypeError(f"{kind} does not support two-phase commit: {error}") from error
                raise

    def __repr__(self) -> str:
        return f"DatabaseParticipant({self._database or type(self._connection).__name__!r})"

    def begin(self, transaction_id: str) -> None:
        """Start a transaction on the connection."""
        with self._mutex:
            self._require_idle()
            self._current = transaction_id  # First, so that `abort` can undo an interrupted start.
            try:
                self._connection.tpc_begin(self._new_xid(transaction_id))
            except Exception:
                self._current = None
                raise

    def prepare(self, transaction_id: str) -> bool:
        """Prepare the current transaction and return True, or raise the reason why that is impossible."""
        with self._mutex:
            # PostgreSQL answers PREPARE TRANSACTION in a failed transaction with a rollback, and no error.
            status = self._status()
            if self._current != transaction_id or status not in (None, _IN_TRANSACTION):
                raise RuntimeError("a statement failed, or the transaction or its connection has ended")
            self._connection.tpc_prepare()
            if status is None and all(xid[1] != transaction_id for xid in self._prepared()):
                raise RuntimeError("tpc_recover() does not list the transaction as prepared")
            return True

    def commit(self, transaction_id: str) -> None:
        """Commit a prepared transaction, unless that is already done."""
        self._finish(transaction_id, self._connection.tpc_commit)

    def abort(self, transaction_id: str) -> None:
        """Roll a transaction back, unless that is already done."""
        self._finish(transaction_id, self._connection.tpc_rollback)

    def end(self, transaction_id: str) -> None:
        """Free the connection from a transaction that stays prepared. psycopg2 can only close it."""
        with self._mutex:
            if self._current == transaction_id:
                self._detach()

    def in_doubt(self) -> list[str]:
        """Return the IDs of the transactions that any coordinator has left prepared in this database."""
        with self._mutex:
            self._require_idle()
            return list(dict.fromkeys(xid[1] for xid in self._prepared()))

    def _finish(self, transaction_id: str, finish: Any) -> None:
        with self._mutex:
            if self._current == transaction_id:
                try:
                    finish()
                except Exception:  # Its prepare may have failed, or a recovery may have finished it.
                    if not self._detach():
                        raise
                else:
                    self._current = None
                    return
            self._require_idle()
            for xid in self._prepared():
                if xid[1] == transaction_id:
                    finish(xid)

    def _detach(self) -> bool:
        """Make the driver forget the current transaction, or else close the connection and return False.

        PEP 249 has no call for this, but psycopg lets an empty transaction replace a prepared one.
        """
        try:
            self._connection.tpc_begin(self._new_xid("detach"))
            self._connection.tpc_rollback()
        except Exception:  # noqa: BLE001 - each driver has its own errors
            with suppress(Exception):
                self._connection.close()
            return False
        finally:
            self._current = None
        return True

    def _new_xid(self, transaction_id: str) -> Any:
        # The databases of one server share their IDs, so each participant needs its own branch qualifier.
        return self._connection.xid(_FORMAT_ID, transaction_id, secrets.token_hex(8))

    def _prepared(self) -> list[Any]:
        """PostgreSQL lists the transactions of all databases, but can finish only those of this one."""
        return [
            xid
            for xid in self._connection.tpc_recover()
            if xid[0] == _FORMAT_ID and (self._database is None or xid.database == self._database)
        ]

    def _status(self) -> int | None:
        """Return libpq's transaction status, or None for another driver."""
        return getattr(getattr(self._connection, "info", None), "transaction_status", None)

    def _require_idle(self) -> None:
        if getattr(self._connection, "closed", False):
            raise ConnectionError("the connection is closed; make a participant with a new one")
        if self._current is not None or self._status() not in (None, _IDLE):
            raise RuntimeError("the connection is in another transaction; commit it or roll it back first")

    def _check_postgresql(self) -> str:
        """Return the name of the database. That in the connection's settings may be a pooler's alias."""
        connection, was_idle = self._connection, self._status() == _IDLE
        as_tuples = {"row_factory": lambda _: tuple} if hasattr(connection, "row_factory") else {}
        with closing(connection.cursor(**as_tuples)) as cursor:
            cursor.execute(_SERVER_QUERY)
            row = cursor.fetchone()
        if was_idle:
            connection.rollback()
        name, is_standby, slots = row.values() if isinstance(row, Mapping) else row
        if not isinstance(name, str):
            raise ValueError("the connection does not decode text; connect with client_encoding=utf8")
        if is_standby:
            raise ValueError(f"database {name!r} is on a standby; connect to the primary")
        if not slots:
            raise ValueError(
                f"the server of database {name!r} has max_prepared_transactions = 0; "
                "set it to the value of max_connections, and restart the server"
            )
        return name
