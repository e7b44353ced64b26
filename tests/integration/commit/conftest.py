"""A PostgreSQL server for each file of this folder."""

import psycopg
import psycopg2
import pytest
from tests.integration.commit.bank import Bank

from comity.blocks import DatabaseParticipant, FileDecisionLog
from comity.chaos.targets.postgresql import PostgreSQL


@pytest.fixture(scope="module")
def server():
    if missing := PostgreSQL.missing_dependency():
        pytest.skip(missing)
    with PostgreSQL(1) as server:
        with psycopg.connect(server.url) as connection, pytest.raises(ValueError, match="transactions = 0"):
            DatabaseParticipant(connection)
        server.sql("ALTER SYSTEM SET max_prepared_transactions = 10")
        server.primary.stop()
        server.primary.start()
        server.wait_ready()
        yield server


@pytest.fixture(scope="module")
def bank(server):
    return Bank(server)


@pytest.fixture(params=[psycopg, psycopg2])
def driver(request):
    return request.param


@pytest.fixture
def log(tmp_path):
    with FileDecisionLog(tmp_path / "decisions") as log:
        yield log
