"""The participant for a database, which picks the implementation for what it is given."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from comity.blocks.commit.dbapi import DriverParticipant, ReconnectingParticipant

if TYPE_CHECKING:
    from comity.blocks.commit.alchemy import SQLAlchemyParticipant


class DatabaseParticipant:
    """Makes a database connection a `Participant`.

    `connection` is a DB-API connection, such as one of psycopg or psycopg2, a function that opens one, or
    SQLAlchemy's `Connection`, `Session` or `scoped_session`. All but the first outlive a lost connection.

    What it executes in a coordinator's `transaction` block is part of that transaction. It must be outside
    a transaction when the block or a recovery starts, and serves one of them at a time: give each thread
    its own, or use a `scoped_session`. Raises `TypeError` if the driver has no two-phase commit, and
    `ValueError` if the PostgreSQL server cannot prepare transactions.
    """

    def __init__(self, connection: Any) -> None:
        self._inner = _participant_for(connection)

    def __repr__(self) -> str:
        return f"DatabaseParticipant({self._inner.database or type(self._inner.connection).__name__!r})"

    def get_connection(self) -> Any:
        """Return the connection or session. If a function opens it, call this inside each block."""
        return self._inner.connection

    def begin(self, transaction_id: str) -> None:
        """Start a transaction on the connection."""
        self._inner.begin(transaction_id)

    def prepare(self, transaction_id: str) -> bool:
        """Prepare the current transaction and return True, or raise the reason why that is impossible."""
        return self._inner.prepare(transaction_id)

    def commit(self, transaction_id: str) -> None:
        """Commit a prepared transaction, unless that is already done."""
        self._inner.commit(transaction_id)

    def abort(self, transaction_id: str) -> None:
        """Roll a transaction back, unless that is already done."""
        self._inner.abort(transaction_id)

    def end(self, transaction_id: str) -> None:
        """Free the connection from a transaction that stays prepared. psycopg2 can only close it."""
        self._inner.end(transaction_id)

    def in_doubt(self) -> list[str]:
        """Return the IDs of the transactions that any coordinator has left prepared in this database."""
        return self._inner.in_doubt()


def _participant_for(source: Any) -> DriverParticipant | ReconnectingParticipant | SQLAlchemyParticipant:
    if hasattr(source, "tpc_begin") or hasattr(source, "cursor"):
        return DriverParticipant(source)
    if any(each.__module__.startswith("sqlalchemy.") for each in type(source).__mro__):
        from comity.blocks.commit.alchemy import SQLAlchemyParticipant

        return SQLAlchemyParticipant(source)
    return ReconnectingParticipant(source) if callable(source) else DriverParticipant(source)
