"""What two-phase commit needs from PostgreSQL beyond PEP 249, for connections of psycopg and psycopg2."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from typing import Any

from comity.pooling.transactions import IDLE, libpq_status

_SERVER_QUERY = """SELECT current_database() AS name, pg_is_in_recovery() AS is_standby,
    current_setting('max_prepared_transactions')::int AS slots"""
_SHOW_WARNINGS = """SELECT set_config('client_min_messages', 'warning', true)
    WHERE current_setting('client_min_messages') = 'error'"""
_WRITE_FOR_STANDBYS = """SELECT pg_logical_emit_message(true, 'comity', ''::text)
    WHERE current_setting('synchronous_standby_names') <> ''"""
_INSUFFICIENT_PRIVILEGE = "42501"


def check_server(connection: Any) -> str:
    """Return the name of the database. That in the connection's settings may be a pooler's alias."""
    was_idle = libpq_status(connection) == IDLE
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


def show_warnings(connection: Any) -> None:
    """Make the server send its warnings until the current transaction ends."""
    with closing(connection.cursor()) as cursor:
        cursor.execute(_SHOW_WARNINGS)


def wait_for_standbys(connection: Any) -> None:
    """Wait until the synchronous standbys have every earlier commit. Only a commit that writes WAL waits."""
    try:
        show_warnings(connection)
        with closing(connection.cursor()) as cursor:
            cursor.execute(_WRITE_FOR_STANDBYS)
    finally:
        connection.commit()


@contextmanager
def confirmed_by_standbys(connection: Any) -> Iterator[None]:
    """Raise if a wait for a synchronous standby is cancelled in the block. PostgreSQL only warns of that."""
    is_cancelled = False

    def on_notice(notice: Any) -> None:
        nonlocal is_cancelled
        is_cancelled |= notice.source_function == "SyncRepWaitForLSN"  # It has no SQLSTATE of its own.

    if libpq_status(connection) is None:
        yield
    elif hasattr(connection, "add_notice_handler"):
        connection.add_notice_handler(on_notice)
        try:
            yield
        finally:
            connection.remove_notice_handler(on_notice)
    else:
        with _psycopg2_notices(connection) as notices:
            yield
        is_cancelled = any("wait for synchronous replication" in each for each in notices)
    if is_cancelled:
        raise RuntimeError(
            "the wait for a synchronous standby was cancelled, so a failover could undo this step; "
            "let the standby catch up"
        )


@contextmanager
def _psycopg2_notices(connection: Any) -> Iterator[list[str]]:
    """Collect the notices of the block. psycopg2 gives only their text."""

    def received() -> list[str]:
        with suppress(Exception):  # A lost connection is for the next statement to report.
            connection.poll()  # The tpc methods do not deliver their notices.
        notices = getattr(connection, "notices", ())
        return list(notices) if isinstance(notices, Iterable) else []

    before = received()
    new: list[str] = []
    yield new
    new.extend(each for each in received() if not any(each is old for old in before))


def explain_refusal(error: Exception, xid: Any) -> None:
    """If the role may not finish a prepared transaction, add to the error which role may."""
    if _INSUFFICIENT_PRIVILEGE in (getattr(error, "sqlstate", None), getattr(error, "pgcode", None)):
        error.add_note(f"The transaction stays prepared. Run recover() as the role {xid.owner!r}.")
