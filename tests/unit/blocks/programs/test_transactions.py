"""A kill ends the SQLite transaction of a thread."""

import asyncio
import sqlite3
import time
from contextlib import closing

from tests.support.small_programs import run


def test_kill_rolls_back_and_unlocks_the_file(tmp_path):
    def insert(value, seconds):
        with closing(sqlite3.connect(tmp_path / "db", timeout=0)) as connection, connection:
            connection.execute("create table if not exists t (value)")
            connection.cursor().execute("insert into t values (?)", [value])
            time.sleep(seconds)
            return connection.execute("select value from t").fetchall()

    async def main(cluster):
        victim = cluster.start(insert, "lost", 99)
        await asyncio.sleep(1)
        victim.kill()
        return await cluster.start(insert, "kept", 0)

    assert run(main) == [("kept",)]
