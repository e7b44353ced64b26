"""Long-lived participants of every kind: SQLAlchemy's objects, and functions that connect."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from itertools import product
from threading import Barrier
from unittest.mock import patch

import psycopg
import psycopg2
import pytest
from sqlalchemy import create_engine, event, exc, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from tests.integration.commit.bank import Account, Once, engine_for, query
from tests.support.ledgers import Ledger, failing
from tests.support.waiting import until

from comity.blocks import (
    DatabaseParticipant,
    FileDecisionLog,
    IndeterminateError,
    TransactionAbortedError,
    TwoPhaseCoordinator,
)

pytestmark = pytest.mark.filterwarnings("error::sqlalchemy.exc.SAWarning")

KINDS = {
    "raw": lambda engine: engine.raw_connection,
    "connection": lambda engine: engine.connect(),
    "session": Session,
    "scoped": lambda engine: scoped_session(sessionmaker(engine)),
    "bound": lambda engine: Session(engine.connect(), twophase=True, autobegin=False),
}


@pytest.fixture
def participant(driver):
    def close(kind, made):
        db = made.get_connection()
        (db.bind if kind == "bound" else db).close()

    def make(kind, url):
        engine = engine_for(url, driver, pool_size=2, max_overflow=0, pool_timeout=5)
        stack.callback(engine.dispose)
        made = DatabaseParticipant(
            partial(driver.connect, url) if kind == "function" else KINDS[kind](engine)
        )
        stack.callback(close, kind, made)
        return made

    with ExitStack() as stack:
        yield make


def execute(db, statement):
    return db.cursor().execute(statement) if hasattr(db, "cursor") else db.execute(text(statement))


def add(db, amount):
    if hasattr(db, "flush"):
        db.get(Account, 1).balance += amount
    else:
        execute(db, f"UPDATE account SET balance = balance + {amount}")


def disconnect(server):
    sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname IN ('east', 'west')"
    until("the connections to end", lambda: not server.sql(sql))


def mishaps(server, record, recover):
    """Map names to a step in the block, a replacement for the decision, the error and the amount moved."""

    def swallowed(*steps):
        def run(db):
            for step in steps:
                with suppress(Exception):
                    execute(db, step) if isinstance(step, str) else step(db)

        return run

    nothing, aborted = swallowed(), TransactionAbortedError
    return {
        "none": (nothing, record, None, 1),
        "lost while idle": (nothing, record, None, 1),
        "exception": (failing(KeyError), record, KeyError, 0),
        "failed statement": (swallowed("SELECT 1 / 0"), record, aborted, 0),
        "ROLLBACK": (swallowed("ROLLBACK"), record, aborted, 0),
        "failed prepare": (swallowed("INSERT INTO once VALUES (1), (1)"), record, aborted, 0),
        "commit()": (lambda db: db.commit(), record, Exception, 0),
        "second attempt": (
            swallowed(
                "SELECT 1 / 0", lambda db: db.rollback(), *[lambda db: add(db, 1), lambda db: db.commit()] * 2
            ),
            record,
            aborted,
            0,
        ),
        "lost in the block": (lambda _: disconnect(server), record, aborted, 0),
        "lost before commit": (nothing, lambda *args: disconnect(server) or record(*args), None, 1),
        "lost before abort": (nothing, lambda *_: disconnect(server), aborted, 0),
        "fenced": (nothing, lambda *_: False, aborted, 0),
        "aborted elsewhere": (nothing, lambda *args: recover() and record(*args), aborted, 0),
        "committed elsewhere": (nothing, lambda *args: record(*args) and recover(), None, 1),
        "unknown abort": (nothing, failing(), IndeterminateError, 0),
        "unknown commit": (nothing, lambda *args: record(*args) and failing()(), IndeterminateError, 1),
    }


CASES = [(psycopg, "raw"), (psycopg, "session"), (psycopg2, "function"), (psycopg2, "connection")]
CASES += [
    pytest.param(*case, marks=pytest.mark.soak)
    for case in product([psycopg, psycopg2], ["function", *KINDS])
    if case not in CASES
]


@pytest.mark.parametrize(("driver", "kind"), CASES)
def test_participants_outlive_mishaps_in_any_order(server, bank, log, participant, driver, kind):
    east, west, *others = (participant(kind, url) for url in bank.urls * 2)
    coordinator = TwoPhaseCoordinator({"east": east, "west": west}, log)
    other = TwoPhaseCoordinator({"east": others[0], "west": others[1]}, log)
    plan = list(mishaps(server, log._record_commit, other.recover).items())
    random.Random(kind + driver.__name__).shuffle(plan)
    for name, (step, decide, error, moved) in plan:
        print(name)
        if name == "lost while idle":
            disconnect(server)
        expected = pytest.raises(error) if error else nullcontext()
        with patch.object(log, "_record_commit", decide), expected, coordinator.transaction() as transaction:
            add(east.get_connection(), -1)
            add(west.get_connection(), 1)
            step(west.get_connection())
        if error is IndeterminateError:
            assert len(bank.prepared()) == 2
            disconnect(server)
            assert coordinator.recover().errors == {}
        assert (transaction.errors, bank.moved()) == ({}, moved)


def test_session_runs_its_hooks_and_can_retry_the_same_object(bank, log, participant):
    east, ledger, seen = participant("session", bank.urls[0]), Ledger(), []
    session, row = east.get_connection(), Once(number=1)
    coordinator = TwoPhaseCoordinator({"east": east, "last": ledger}, log)
    event.listen(session, "before_commit", lambda _: session.add(Once(number=2)))
    event.listen(
        session,
        "after_commit",
        lambda _: seen.append(sorted(query(bank.urls[0], "DELETE FROM once RETURNING *"))),
    )
    with patch.object(ledger, "prepare"), pytest.raises(TransactionAbortedError), coordinator.transaction():
        session.add(row)
    with coordinator.transaction():
        session.add(row)
    assert (seen, session.bind.pool.checkedout(), session.twophase) == ([[1, 2]], 0, False)


def test_session_reports_the_databases_errors_and_keeps_savepoints(bank, log, participant):
    east = participant("session", bank.urls[0])
    session, coordinator = east.get_connection(), TwoPhaseCoordinator({"east": east}, log)
    with pytest.raises(TransactionAbortedError, match="duplicate key"), coordinator.transaction():
        execute(session, "INSERT INTO once VALUES (1), (1)")
    with pytest.raises(TransactionAbortedError, match="out of range"), coordinator.transaction():
        session.add(Once(number=2**40))
    with pytest.raises(TransactionAbortedError, match="has ended"), coordinator.transaction():  # noqa: PT012
        execute(session, "ROLLBACK")
        session.add(Once(number=2))
    with coordinator.transaction():
        for number in 2**40, 3:
            with suppress(exc.DataError), session.begin_nested():
                session.add(Once(number=number))
    session.add(Once(number=4))
    with pytest.raises(RuntimeError, match="another transaction"), coordinator.transaction():
        pass
    assert coordinator.recover().is_complete
    session.commit()
    assert sorted(query(bank.urls[0], "DELETE FROM once RETURNING *")) == [3, 4]


@pytest.mark.parametrize("driver", [psycopg])
def test_work_after_a_rollback_in_sql_is_not_committed_alone(bank, log, participant):
    east = participant("connection", bank.urls[0])
    with pytest.raises(TransactionAbortedError), TwoPhaseCoordinator({"east": east}, log).transaction():
        execute(east.get_connection(), "ROLLBACK; BEGIN; UPDATE account SET balance = 0")
    assert bank.moved() == 0


def test_session_cannot_write_to_a_second_database(bank, log, participant):
    east, west = (participant("session", url) for url in bank.urls)
    east.get_connection().bind_mapper(Once, west.get_connection().bind)
    with (
        pytest.raises(TransactionAbortedError, match="second"),
        TwoPhaseCoordinator({"east": east}, log).transaction(),
    ):
        east.get_connection().add(Once(number=1))
    assert (query(bank.urls[1], "SELECT * FROM once"), bank.prepared()) == ([], [])


def test_threads_share_the_participant_of_a_scoped_session(bank, log, participant):
    east, barrier = participant("scoped", bank.urls[0]), Barrier(2, timeout=30)
    coordinator = TwoPhaseCoordinator({"east": east}, log)

    def insert(number):
        with suppress(ZeroDivisionError), coordinator.transaction():
            east.get_connection().add(Once(number=number))
            barrier.wait()
            return 1 / number

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(insert, [0, 1]))
    assert query(bank.urls[0], "DELETE FROM once RETURNING *") == [1]


def test_block_can_end_in_another_thread(bank, log, participant):
    block = TwoPhaseCoordinator({"east": participant("bound", bank.urls[0])}, log).transaction()
    with ThreadPoolExecutor(1) as threads:
        transaction = threads.submit(block.__enter__).result()
    block.__exit__(None, None, None)
    assert (transaction.outcome, transaction.errors, bank.prepared()) == ("committed", {}, [])


def test_unsuitable_sqlalchemy_objects_are_rejected(bank, driver):
    engine = engine_for(bank.urls[0], driver, isolation_level="AUTOCOMMIT")
    for each in engine, sessionmaker(engine), Session(create_engine("sqlite://")):
        with pytest.raises(TypeError, match=r"Session|psycopg"):
            DatabaseParticipant(each)
    with pytest.raises(ValueError, match="autocommit"):
        DatabaseParticipant(Session(engine)).begin("id")
    with closing(engine.raw_connection()) as raw:
        returned = DatabaseParticipant(raw)
    with pytest.raises(ConnectionError):
        returned.in_doubt()
    assert engine.pool.checkedout() == 0
    engine.dispose()


def test_recovery_outlives_a_failed_reconnection_and_rejects_another_database(server, bank, log, driver):
    urls = iter([bank.urls[0], f"{bank.urls[0]} dbname=absent", bank.urls[1], bank.urls[0]])
    east = DatabaseParticipant(lambda: driver.connect(next(urls)))
    disconnect(server)
    coordinator = TwoPhaseCoordinator({"east": east}, log)
    assert [coordinator.recover().is_complete for _ in range(3)] == [False, False, True]
    east.get_connection().close()


def test_recovery_under_another_role_names_the_owner(server, bank, participant, driver):
    role = f"clerk_{driver.__name__}"
    server.sql(f"CREATE ROLE {role} ROLE comity")
    owner = participant("function", f"{bank.urls[0]} options=--role={role}")
    owner.begin("id")
    owner.prepare("id")
    with pytest.raises(driver.ProgrammingError, match=role):
        participant("session", bank.urls[0]).abort("id")
    owner.abort("id")


@contextmanager
def absent_standby(server):
    """Yield a function that runs a step, and cancels each of its waits for the standby."""

    def run(step, *args):
        future = threads.submit(step, *args)
        cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        until("the step to end", lambda: not server.sql(cancel) and future.done())
        return future.result()

    def configure(names):
        server.sql(f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
        server.sql("SELECT pg_reload_conf()")
        until("the reload", lambda: server.sql("SHOW synchronous_standby_names") == [(names,)])
        server.sql("CHECKPOINT")  # It is the checkpointer that publishes this setting.

    with ThreadPoolExecutor(1) as threads:
        configure("absent")
        try:
            yield run
        finally:
            configure("")


@pytest.mark.parametrize("kind", ["function", "session"])
def test_cancelled_wait_for_a_standby_is_an_error(server, bank, participant, kind):
    east = participant(kind, f"{bank.urls[0]} options=--client_min_messages=error")
    west = participant(kind, bank.urls[1])
    east.begin("id")
    west.begin("id")
    execute(
        west.get_connection(),
        """CREATE FUNCTION warn() RETURNS trigger LANGUAGE plpgsql
            AS $$ BEGIN RAISE WARNING 'harmless'; RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER warn AFTER UPDATE ON account INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION warn();
        UPDATE account SET id = id""",
    )
    assert west.prepare("id")
    with absent_standby(server) as run:
        for step in east.prepare, west.commit:
            with pytest.raises(RuntimeError, match="standby"):
                run(step, "id")
    east.abort("id")
    east.end("id")
    west.end("id")
    query(bank.urls[1], "DROP FUNCTION warn CASCADE")
    assert bank.prepared() == []


@pytest.mark.parametrize("kind", ["function", "session"])
def test_recovery_keeps_a_decision_until_the_standby_has_its_commit(
    server, bank, participant, kind, tmp_path
):
    def commit_and_lose_the_reply(transaction_id):
        del east.commit
        east.commit(transaction_id)
        raise ConnectionError

    east = participant(kind, bank.urls[0])
    east.commit = commit_and_lose_the_reply
    with FileDecisionLog(tmp_path / "own-decisions") as log:
        coordinator = TwoPhaseCoordinator({"east": east}, log)
        with coordinator.transaction() as transaction:
            execute(east.get_connection(), "UPDATE account SET id = id")
        with absent_standby(server) as run:
            assert "standby" in str(run(coordinator.recover).errors)
        assert [coordinator.recover().committed for _ in range(2)] == [(transaction.id,), ()]
