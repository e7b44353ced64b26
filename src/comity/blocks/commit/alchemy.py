"""The participant for SQLAlchemy's connections and sessions. It is imported only when one is given.

A transaction runs through SQLAlchemy's two-phase interface, so that flushes, hooks and the states of objects
follow its outcome. That interface cannot leave a prepared transaction without rolling it back. After a
failure, the connection is therefore invalidated, and a new one finishes the transaction by its ID.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from typing import Any

from sqlalchemy import Connection, Engine, TwoPhaseTransaction, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session, scoped_session

from comity.blocks.commit import postgresql
from comity.blocks.commit.dbapi import BUSY, ENDED, DriverParticipant, kind_of, new_xid, require_preparable
from comity.pooling.transactions import IN_TRANSACTION, libpq_status

_PLAIN = {"stream_results": False, "yield_per": None}
"""Options for statements that a server-side cursor cannot run."""
_EARLY_COMMIT = "commit() was refused: the coordinator commits at the end of its block"
_SECOND_CONNECTION = (
    "the session tried to use a second connection, after a rollback or for another database; "
    "retry the whole block, with one session for each database"
)


class SQLAlchemyParticipant:
    """Runs transactions on a `Connection`, a `Session`, or the current session of a `scoped_session`."""

    def __init__(self, source: object) -> None:
        if not isinstance(source, Connection | Session | scoped_session):
            raise TypeError(f"use a synchronous Connection, Session or scoped_session, not {kind_of(source)}")
        self.connection = source
        self._bind = source if isinstance(source, Connection) else source.get_bind()
        dialect = self._bind.dialect
        if dialect.driver not in ("psycopg", "psycopg2") or dialect.is_async:
            raise TypeError(f"the engine must use synchronous psycopg or psycopg2, not {dialect.driver}")
        self._branches: dict[str, _Branch] = {}
        with _connect(self._bind) as connection:
            if not connection.in_transaction():
                _ping(connection)
            self.database = DriverParticipant(connection.connection).database

    def begin(self, transaction_id: str) -> None:
        source = self.connection() if isinstance(self.connection, scoped_session) else self.connection
        bind = source if isinstance(source, Connection) else source.get_bind()
        if bind.engine.pool is not self._bind.engine.pool:
            raise RuntimeError("the session now has another engine; make a participant for each database")
        _require_idle(source)
        with ExitStack() as cleanup:
            connection = cleanup.enter_context(_connect(bind))
            _require_idle(connection)
            cleanup.callback(_detach, connection)
            transaction = _retry_if_lost(connection, lambda: _begin(connection, transaction_id))
            branch = _Branch(transaction, source if isinstance(source, Session) else None, cleanup)
            self._branches[transaction_id] = branch

    def prepare(self, transaction_id: str) -> bool:
        if transaction_id not in self._branches:
            raise RuntimeError(ENDED)
        self._branches[transaction_id].prepare()
        return True

    def commit(self, transaction_id: str) -> None:
        self._finish(transaction_id, _Branch.commit, DriverParticipant.commit)

    def abort(self, transaction_id: str) -> None:
        self._finish(transaction_id, _Branch.abort, DriverParticipant.abort)

    def end(self, transaction_id: str) -> None:
        if branch := self._branches.pop(transaction_id, None):
            branch.end()

    def in_doubt(self) -> list[str]:
        with self._driver(self._bind) as driver:
            return driver.in_doubt()

    def _finish(
        self,
        transaction_id: str,
        attached: Callable[[_Branch], bool],
        by_id: Callable[[DriverParticipant, str], None],
    ) -> None:
        bind = self._bind
        # A recovery in another thread must leave the session to its owner.
        if (branch := self._branches.get(transaction_id)) and branch.voter in (
            None,
            threading.current_thread(),
        ):
            with suppress(DBAPIError):
                if attached(branch):
                    return
            bind = branch.connection
            _detach(bind, force=True)
        with self._driver(bind) as driver:
            by_id(driver, transaction_id)

    @contextmanager
    def _driver(self, bind: Engine | Connection) -> Iterator[DriverParticipant]:
        with _connect(bind) as connection:
            _require_idle(connection)
            _ping(connection)
            yield DriverParticipant(connection.connection, self.database)


class _Branch:
    """One transaction at one database. It takes over `cleanup`, and runs it at its end."""

    def __init__(self, transaction: TwoPhaseTransaction, session: Session | None, cleanup: ExitStack) -> None:
        self.connection = transaction.connection
        self.voter: threading.Thread | None = None
        """The thread that ends the block, which need not be the one that began it."""
        self._transaction, self._session, self._cleanup = transaction, session, cleanup
        self._driver = self.connection.connection.dbapi_connection
        self._may_be_prepared = self._is_committed = self._has_strayed = False
        self._listen(self.connection, "commit", self._on_commit)
        self._listen(self.connection, "commit_twophase", self._on_commit)
        self._listen(self.connection, "prepare_twophase", self._on_prepare)
        self._listen(self.connection, "rollback_twophase", self._on_rollback)
        if session is not None:
            self._join(session)
        self._cleanup = cleanup.pop_all()

    def _listen(self, target: object, name: str, listener: Callable[..., None]) -> None:
        event.listen(target, name, listener)
        self._cleanup.callback(event.remove, target, name, listener)

    def _join(self, session: Session) -> None:
        """Make the session adopt the transaction, since it would choose a random ID for one of its own."""
        for name in "twophase", "join_transaction_mode":
            self._cleanup.callback(setattr, session, name, getattr(session, name))
        self._listen(session, "before_commit", self._on_session_commit)
        self._listen(session, "after_begin", self._on_session_begin)
        session.twophase, session.join_transaction_mode = False, "rollback_only"
        self._root = session.begin()
        self._cleanup.callback(self._settle, session)
        session.connection(bind_arguments={"bind": self.connection})

    def prepare(self) -> None:
        if self._has_strayed:
            raise RuntimeError(_SECOND_CONNECTION)
        session = self._session
        is_closed = session is not None and session.get_transaction() is not self._root
        # Check before the flush too: outside a transaction, psycopg2 would commit each statement.
        if is_closed or not self._transaction.is_active or libpq_status(self._driver) != IN_TRANSACTION:
            raise RuntimeError(ENDED)
        self.voter = threading.current_thread()
        with postgresql.confirmed_by_standbys(self._driver):
            if session is None:
                self._transaction.prepare()
            else:
                session.twophase = True
                self._root.prepare()

    def commit(self) -> bool:
        """Commit, and return whether that is sure to have happened."""
        self._is_committed = True
        if not self._transaction.is_active:
            return False
        with postgresql.confirmed_by_standbys(self._driver):
            self._transaction.commit()
        return True

    def abort(self) -> bool:
        """Roll back, and return whether that is sure to have happened."""
        if self._session is not None:
            self._session.rollback()
        self.connection.rollback()
        return not (self._may_be_prepared and self.connection.invalidated)

    def end(self) -> None:
        with self._cleanup:
            if self.connection.in_transaction():
                self.connection.invalidate()  # No rollback may reach a transaction whose outcome is unknown.

    def _settle(self, session: Session) -> None:
        """Tell the session the outcome. After a commit, its hooks thus find the data in every database."""
        try:
            if self._is_committed:
                session.commit()
            else:
                session.rollback()
        except BaseException:
            session.close()
            raise

    def _on_prepare(self, *_: object) -> None:
        require_preparable(self._driver)
        # After a ROLLBACK in SQL, psycopg starts another transaction, which has only part of the work.
        if self.connection.exec_driver_sql("SHOW comity.begun", execution_options=_PLAIN).scalar() != "yes":
            raise RuntimeError(ENDED)
        self._may_be_prepared = True

    def _on_commit(self, *_: object) -> None:
        if not self._is_committed:
            self.connection.invalidate()  # SQLAlchemy sends no rollback after a failed commit.
            raise RuntimeError(_EARLY_COMMIT)

    def _on_rollback(self, connection: Connection, _xid: object, is_prepared: bool) -> None:
        if self._may_be_prepared and not is_prepared:
            connection.invalidate()  # psycopg's rollback would fail, and hide why PREPARE did.

    def _on_session_commit(self, session: Session) -> None:
        if self.voter is None and not session.in_nested_transaction():
            raise RuntimeError(_EARLY_COMMIT)

    def _on_session_begin(self, _session: Session, _transaction: object, connection: Connection) -> None:
        if connection is not self.connection:
            self._has_strayed = True
            raise RuntimeError(_SECOND_CONNECTION)


def _connect(bind: Engine | Connection) -> AbstractContextManager[Connection]:
    return nullcontext(bind) if isinstance(bind, Connection) else bind.connect()


def _require_idle(source: Connection | Session) -> None:
    if source.in_transaction():
        raise RuntimeError(BUSY)


def _begin(connection: Connection, transaction_id: str) -> TwoPhaseTransaction:
    driver: Any = connection.connection.dbapi_connection
    if driver.autocommit:
        raise ValueError("the connection is in autocommit mode; give it another isolation level")
    if driver.closed:
        connection.invalidate()
        driver = connection.connection.dbapi_connection
    transaction = connection.begin_twophase(str(new_xid(driver, transaction_id)))
    connection.exec_driver_sql("SET LOCAL comity.begun = yes", execution_options=_PLAIN)
    return transaction


def _detach(connection: Connection, *, force: bool = False) -> None:
    """Make SQLAlchemy forget the connection's transaction, which stays prepared if it is."""
    if not connection.closed and (force or connection.get_transaction() is not None):
        connection.invalidate()
        connection.rollback()


def _ping(connection: Connection) -> None:
    _retry_if_lost(connection, lambda: connection.exec_driver_sql("SELECT 1").close())
    connection.rollback()


def _retry_if_lost[T](connection: Connection, step: Callable[[], T]) -> T:
    try:
        return step()
    except DBAPIError as error:
        connection.rollback()
        if not error.connection_invalidated:
            raise
    return step()
