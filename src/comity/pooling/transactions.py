"""Finds out whether a database connection is in a transaction, for which PEP 249 has no call."""

import inspect
from typing import Any

IDLE, IN_TRANSACTION = 0, 2
"""Values of libpq's transaction status."""


def driver_connection(connection: Any) -> Any:
    """Unwrap a connection from SQLAlchemy's pool. The result is None once it is back in that pool."""
    if inspect.getattr_static(connection, "dbapi_connection", connection) is connection:
        return connection
    return connection.dbapi_connection


def libpq_status(connection: Any) -> int | None:
    """Return the transaction status of a driver's connection, or None if it does not use libpq."""
    status = getattr(getattr(connection, "info", None), "transaction_status", None)
    return status if isinstance(status, int) else None


def is_in_transaction(connection: Any) -> bool | None:
    """Return whether any object has a transaction to commit, or None if it does not tell."""
    try:
        connection = driver_connection(connection)
        if not hasattr(connection, "commit"):
            return None
        if (status := libpq_status(connection)) is not None:
            return status != IDLE
        answer = connection.in_transaction
        # Only a real method: an RPC proxy has a callable for every name.
        if inspect.ismethod(answer) and not inspect.iscoroutinefunction(answer):
            answer = answer()
    except Exception:  # noqa: BLE001 - these names may mean anything on an unknown object
        return None
    return answer if isinstance(answer, bool) else None


def may_be_in_transaction(connection: Any) -> bool:
    """Return whether an object has a transaction to commit or roll back. A driver that does not tell may."""
    if (answer := is_in_transaction(connection)) is not None:
        return answer
    kind = type(driver_connection(connection))  # An RPC proxy has a callable for every name.
    return hasattr(kind, "commit") and hasattr(kind, "rollback")


def stays_in_transaction(connection: Any) -> bool:
    """Return whether a transaction is open after a commit or a rollback, which only closing would end."""
    if hasattr(type(connection), "is_in_transaction"):  # asyncpg has no `rollback`.
        return connection.is_in_transaction() is True
    # With `autocommit=False`, sqlite3 begins the next transaction at once.
    return is_in_transaction(connection) is True and getattr(connection, "autocommit", None) is not False
