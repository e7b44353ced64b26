"""Django and SQLAlchemy wait for SQLite's locks in virtual time."""

import pytest
from tests.support.small_programs import run

DJANGO = """
import time
import django
from django.conf import settings
from django.db import connection, transaction

def add(path):
    options = {"transaction_mode": "IMMEDIATE", "init_command": "pragma synchronous = off"}
    settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": path, "OPTIONS": options}}
    )
    django.setup()
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("create table if not exists t (n)")
        cursor.execute("insert into t values (%s)", [1])
        time.sleep(2)
        cursor.execute("select count(*) from t")
        return cursor.fetchone()[0]
"""
SQLALCHEMY = """
import time
from sqlalchemy import create_engine, text

def add(path):
    with create_engine(f"sqlite:///{path}").begin() as connection:
        connection.execute(text("pragma synchronous = off"))
        connection.execute(text("create table if not exists t (n)"))
        connection.execute(text("insert into t values (:n)"), [{"n": 1}])
        time.sleep(2)
        return connection.scalar(text("select count(*) from t"))
"""


@pytest.mark.parametrize(
    ("library", "source"), [("django", DJANGO), ("sqlalchemy", SQLALCHEMY)], ids=["django", "sqlalchemy"]
)
def test_second_writer_waits_for_the_first(tmp_path, monkeypatch, library, source):
    pytest.importorskip(library)
    (tmp_path / f"adder_of_{library}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)

    async def main(cluster):
        adders = [cluster.start(f"adder_of_{library}:add", str(tmp_path / "db")) for _ in range(2)]
        return sorted([await each for each in adders])

    assert run(main) == [1, 2]
