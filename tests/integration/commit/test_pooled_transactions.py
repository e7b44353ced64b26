"""A pool commits the transaction of its check, and rolls back that of a borrower."""

import asyncio
import sqlite3

import psycopg
import pytest
from sqlalchemy import NullPool, text
from sqlalchemy.orm import Session
from tests.integration.commit.bank import engine_for, query

from comity.blocks import AsyncConnectionPool, ConnectionPool


def execute(db, statement):
    if not hasattr(db, "cursor"):
        return db.execute(text(statement))
    cursor = db.cursor()
    cursor.execute(statement)
    return cursor


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("kind", ["driver", "raw", "connection", "session"])
def test_connection_is_lent_outside_any_transaction(server, driver, kind, is_open):
    engine = engine_for(server.url, driver, poolclass=NullPool)
    connect = {
        "driver": lambda: driver.connect(server.url),
        "raw": engine.raw_connection,
        "connection": engine.connect,
        "session": lambda: Session(engine.connect()),
    }[kind]
    with ConnectionPool(connect, check=lambda db: execute(db, "SET app.checked = yes")) as pool:
        with pool.connection() as db:
            pid, _ = execute(db, "SELECT pg_backend_pid(), set_config('app.mine', 'yes', true)").fetchone()
            if not is_open:
                db.commit()
        with pool.connection() as db:
            state = query(server.url, f"SELECT state FROM pg_stat_activity WHERE pid = {pid}")
            assert state == ["idle"]
            assert execute(db, "SHOW app.mine").fetchone()[0] == ""
            assert execute(db, "SHOW app.checked").fetchone()[0] == "yes"


def test_async_pool_keeps_every_committed_row(bank):
    async def insert():
        pool = AsyncConnectionPool(
            lambda: psycopg.AsyncConnection.connect(bank.urls[0]), check=lambda db: db.execute("SELECT 1")
        )
        async with pool:
            for number in range(3):
                async with pool.connection() as db, db.transaction():
                    await db.execute("INSERT INTO once VALUES (%s)", [number])

    asyncio.run(insert())
    assert query(bank.urls[0], "SELECT * FROM once ORDER BY 1") == [0, 1, 2]


@pytest.mark.parametrize("is_open", [False, True])
def test_check_that_writes_leaves_sqlite_idle(is_open):
    with ConnectionPool(
        lambda: sqlite3.connect(":memory:"), check=lambda db: db.execute("DELETE FROM probe")
    ) as pool:
        with pool.connection() as first:
            first.execute("CREATE TABLE probe (n)")
            if is_open:
                first.execute("BEGIN")
        with pool.connection() as db:
            assert (db, db.in_transaction) == (first, False)
