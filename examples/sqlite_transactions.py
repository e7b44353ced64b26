"""sqlite3: transactions that append to lists are strictly serializable; without transactions they are not.

Run: python examples/sqlite_transactions.py
"""

import json
import random
import sqlite3
import sys
import tempfile
import threading
from pathlib import Path

from comity.checkers import Recording

Steps = tuple[tuple[str, str, object], ...]


def run_steps(connection: sqlite3.Connection, steps: Steps) -> Steps:
    """Execute a transaction's steps, and return them with the values read filled in."""
    results: list[tuple[str, str, object]] = []
    for f, key, value in steps:
        row = connection.execute("SELECT elements FROM lists WHERE key = ?", (key,)).fetchone()
        elements = json.loads(row[0]) if row else []
        if f == "append":
            text = json.dumps([*elements, value])
            connection.execute("INSERT OR REPLACE INTO lists VALUES (?, ?)", (key, text))
            results.append((f, key, value))
        else:
            results.append((f, key, tuple(elements)))
    return tuple(results)


def work(h: Recording, path: Path, begin: str, threads: int = 4, transactions: int = 60) -> None:
    """Run threads, each with its own connection, that read lists and append unique values."""

    def run(thread: int) -> None:
        rng = random.Random(thread)
        connection = sqlite3.connect(path, timeout=30, isolation_level=None)
        for number in range(transactions):
            steps: list[tuple[str, str, object]] = []
            for place in range(rng.randint(1, 3)):
                key = rng.choice("xyz")
                value = (thread * transactions + number) * 10 + place
                steps.append(("r", key, None) if rng.random() < 0.5 else ("append", key, value))
            with h.operation("txn", None, tuple(steps)) as pending:
                if begin:
                    connection.execute(begin)
                results = run_steps(connection, tuple(steps))
                if begin:
                    connection.execute("COMMIT")
                pending.ok(results)
        connection.close()

    workers = [threading.Thread(target=run, args=(number,)) for number in range(threads)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()


def history_with(begin: str) -> Recording:
    """Record a history whose transactions start with the statement `begin`, or run without transactions for
    "".
    """
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "lists.db"
        connection = sqlite3.connect(path)
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("CREATE TABLE lists (key TEXT PRIMARY KEY, elements TEXT)")
        connection.commit()
        connection.close()
        with Recording() as h:
            work(h, path, begin)
        return h


def main() -> int:
    """Return 0 if the transactional run passes and the other is caught."""
    sound = history_with("BEGIN IMMEDIATE")
    sound.assert_holds("list-append", "strict-serializable")
    print(f"BEGIN IMMEDIATE: {len(sound.history)} transactions, strictly serializable")
    analysis = history_with("").analyse("list-append")
    print(f"no transactions: {', '.join(analysis.anomalies) or 'no anomaly'}")
    print(f"  strongest model satisfied: {', '.join(analysis.strongest) or 'none'}")
    return 0 if analysis.exit_status == 1 else 1


if __name__ == "__main__":
    sys.exit(main())
