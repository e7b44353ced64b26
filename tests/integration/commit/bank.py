"""Two databases with one account each."""

import psycopg
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

TOTAL = 1000
SCHEMA = f"""CREATE TABLE account AS SELECT 1 AS id, {TOTAL // 2} AS balance;
    CREATE TABLE once (number int UNIQUE DEFERRABLE INITIALLY DEFERRED)"""


def query(url, statement):
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return [row[0] for row in cursor] if cursor.description else []


class Bank:
    def __init__(self, server):
        self.urls = [psycopg.conninfo.make_conninfo(server.url, dbname=name) for name in ("east", "west")]
        for name, url in zip(("east", "west"), self.urls, strict=True):
            query(server.url, f"CREATE DATABASE {name}")
            query(url, SCHEMA)

    def prepared(self):
        return query(self.urls[0], "SELECT gid FROM pg_prepared_xacts")

    def moved(self):
        """Check that the databases are consistent, and return the number of transfers since the last call."""
        east, west = (query(url, "SELECT balance FROM account")[0] for url in self.urls)
        assert (east + west, self.prepared()) == (TOTAL, [])
        before, self.west = getattr(self, "west", TOTAL // 2), west
        return west - before


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]


class Once(Base):
    __tablename__ = "once"
    number: Mapped[int] = mapped_column(primary_key=True)


def engine_for(url, driver=psycopg, **options):
    return create_engine(f"postgresql+{driver.__name__}://", creator=lambda: driver.connect(url), **options)
