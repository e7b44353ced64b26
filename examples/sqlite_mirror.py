"""Keep a SQLite table equal to a keyspace, through its change feed.

    comity config set orders:comity-changes yes
    python examples/sqlite_mirror.py redis://127.0.0.1:7001 orders orders.db

For a numbered database, give its number both as the keyspace and at the end of the URL.

Each page of changes is committed in one transaction with its cursor. You can therefore kill this program at
any time: after a restart, it applies every change exactly once. Only strings and JSON have a `value`.
"""

import sqlite3
import sys
from contextlib import closing

import comity
from comity.changes import Change

SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS keys (key BLOB PRIMARY KEY, type TEXT, expires_ms INTEGER, value BLOB);
CREATE TABLE IF NOT EXISTS cursors (keyspace TEXT PRIMARY KEY, cursor TEXT);
"""


def apply(client: comity.Client, database: sqlite3.Connection, change: Change) -> None:
    """Make the table reflect one change."""
    if change.op == "flush":  # It may cover only one shard's keys.
        covered = [row for row in database.execute("SELECT key FROM keys") if change.covers(row[0])]
        database.executemany("DELETE FROM keys WHERE key = ?", covered)
    elif change.type == "none":
        database.execute("DELETE FROM keys WHERE key = ?", (change.key,))
    else:
        value = change.value
        if change.type == "string" and value is None:  # It is too long for an event.
            (value,) = client.execute_command("COMITY.AT", "linearizable", "MGET", change.key)
        elif change.type == "ReJSON-RL" and value is None:
            (value,) = client.execute_command("COMITY.AT", "linearizable", "JSON.MGET", change.key, ".")
        row = change.key, change.type, change.expires_ms, value
        database.execute("REPLACE INTO keys VALUES (?, ?, ?, ?)", row)


def mirror(client: comity.Client, keyspace: str, database: sqlite3.Connection) -> None:
    """Follow the feed for ever. Copy all keys at first, and again if the stored cursor is rejected."""
    (cursor,) = database.execute("SELECT max(cursor) FROM cursors WHERE keyspace = ?", (keyspace,)).fetchone()
    while True:
        try:
            for page in client.changes(keyspace, cursor, start="contents"):
                with database:
                    for change in page.changes:
                        apply(client, database, change)
                    database.execute("REPLACE INTO cursors VALUES (?, ?)", (keyspace, page.cursor))
        except comity.BadCursorError as error:
            print(f"copying all keys again: {error.reason}", file=sys.stderr)
            cursor = None


def main() -> None:
    """Mirror the keyspace that the command line names."""
    if len(sys.argv) != 4:
        sys.exit("usage: python examples/sqlite_mirror.py URL KEYSPACE FILE")
    url, keyspace, path = sys.argv[1:]
    with comity.Client.from_url(url) as client, closing(sqlite3.connect(path)) as database:
        database.executescript(SCHEMA)
        mirror(client, keyspace, database)


if __name__ == "__main__":
    main()
