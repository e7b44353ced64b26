"""Rolls back the SQLite transactions of a killed thread, whose locks would end with a real process."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from comity.blocks.programs.strands import Strand
from comity.blocks.programs.substitutes import Substitutes
from comity.blocks.programs.threads import Threads


def watch_transactions(substitutes: Substitutes, threads: Threads) -> None:
    """Note which thread has last used each connection that is in a transaction."""
    try:
        with substitutes.suspended():
            sqlite3 = importlib.import_module("sqlite3")
    except ImportError:
        return
    users: dict[Any, Strand] = {}

    def roll_back(strand: Strand) -> None:
        for connection in [each for each, user in users.items() if user is strand]:
            del users[connection]
            with suppress(sqlite3.Error):  # It was closed.
                sqlite3.Connection.rollback(connection)

    def use(real: Callable[..., Any], user: Any, /, *args: Any, **kwargs: Any) -> Any:
        connection = user.connection if isinstance(user, sqlite3.Cursor) else user
        try:
            return real(user, *args, **kwargs)
        finally:
            users.pop(connection, None)
            with suppress(sqlite3.Error):
                if (strand := threads.current) is not None and connection.in_transaction:
                    users[connection] = strand
                    strand.last_steps.setdefault(roll_back, partial(roll_back, strand))

    for kind in (sqlite3.Connection, sqlite3.Cursor):
        for name in ("execute", "executemany", "executescript", "commit", "rollback", "__exit__"):
            substitutes.replace(kind, name, use)
    substitutes.callback(users.clear)
