"""The locks that make a commit's checks and writes one step. See decision 50.

A commit holds these until it is durable. All take them in this order, so they cannot deadlock:

1. An advisory lock on the space: shared, or exclusive in place of all key locks.
2. An advisory lock on each key, by number: exclusive to write, and shared to check. Unlike a row lock, it
   also covers a row that does not exist.
3. The space's row in `comity_spaces`, in the mode of the first lock. Releases up to 0.5 lock only that row.

Different releases run side by side, so the numbers of the locks must never change.
"""

# ruff: noqa: S608  # Only constants are formatted into the SQL.

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from xxhash import xxh3_64_intdigest

from comity.node.groups.external.layout import DIVIDED, NODES, nodes_of
from comity.protocols.engine.contract import MARKS, VALUES, Commit, EngineError, Range
from comity.server.external._postgresql_connection import Parameter

COLLECTION_PREFIX_BYTES = 9
"""The length of what the row keys of one collection's nodes have in common."""
MAX_HASHED_ROWS = 4096
"""A larger commit locks its space without counting its keys."""
OTHER_LOCKS = 8
"""The part of `max_locks_per_transaction` that is left for the space, the tables and the transaction's ID."""
WAITER_CHECK_INTERVAL_S = 0.1
"""How often the commits to a space look for a session that waits for its row. Reading `pg_locks` briefly
stops the server's lock manager.
"""

_TABLE = "'comity_spaces'::regclass::oid::int"  # Advisory locks know no schemas.
LOCK_SPACE = f"pg_advisory_xact_lock({_TABLE}, hashtext(%(name)s))"
"""A FROM item that waits for the commits in progress, and holds up later ones."""
# Advisory locks are granted in turn, but FOR SHARE passes a session that waits for the row. Overlapping
# commits would starve an earlier release, so one that sees such a session locks the space.
# An assignment costs less than PERFORM, which runs a query.
TAKE_LOCKS = f"""DECLARE
        ignored text;
        locks_space boolean := cardinality(%(locks)s)
            NOT BETWEEN 1 AND current_setting('max_locks_per_transaction')::int - {OTHER_LOCKS};
    BEGIN
        IF %(checks_waiters)s = 1 AND NOT locks_space THEN
            BEGIN
                locks_space := EXISTS (SELECT FROM pg_locks, comity_spaces AS held WHERE space = %(name)s
                    AND relation = held.tableoid AND concat('(', page, ',', tuple, ')') = held.ctid::text);
            EXCEPTION WHEN insufficient_privilege THEN locks_space := true;
            END;
        END IF;
        IF locks_space THEN
            ignored := pg_advisory_xact_lock({_TABLE}, hashtext(%(name)s));
            SELECT fence INTO stored_fence FROM comity_spaces WHERE space = %(name)s FOR UPDATE;
        ELSE
            ignored := pg_advisory_xact_lock_shared({_TABLE}, hashtext(%(name)s));
            FOR at IN 1 .. cardinality(%(locks)s) LOOP
                ignored := CASE (%(lock_modes)s)[at]
                    WHEN 1 THEN pg_advisory_xact_lock((%(locks)s)[at] # {_TABLE})
                    ELSE pg_advisory_xact_lock_shared((%(locks)s)[at] # {_TABLE}) END;
            END LOOP;
            SELECT fence INTO stored_fence FROM comity_spaces WHERE space = %(name)s FOR SHARE;
        END IF;
    END"""
"""A PL/pgSQL block that also sets `stored_fence`. Its parameters are the space's `name`, and those from
`LockPlanner`.
"""


def key_locks(space_name: str, commit: Commit) -> dict[int, bool]:
    """Return whether each of a commit's key locks is exclusive, by ascending number. The result is empty if
    only the lock on the space will do.
    """
    if commit.complete or commit.row_count > MAX_HASHED_ROWS or not all(map(_is_collection, commit.cleared)):
        return {}
    seed = xxh3_64_intdigest(space_name.encode())
    written = [*(row.place for row in commit.rows), *(each.start for each in commit.cleared)]
    locks = {_lock_number(place, seed): False for place in commit.versions}
    locks |= {_lock_number(place, seed): True for place in written}
    return dict(sorted(locks.items()))


def _lock_number(place: bytes, seed: int) -> int:
    """Rows that change together share a lock, so that a commit can lock more keys."""
    if place.startswith(NODES):
        place = place[:COLLECTION_PREFIX_BYTES]
    elif place.startswith((DIVIDED, MARKS)):
        place = VALUES + place[1:]
    return xxh3_64_intdigest(place, seed) >> 1


def _is_collection(rows: Range) -> bool:
    return rows.start.startswith(NODES) and rows == nodes_of(
        int.from_bytes(rows.start[len(NODES) : COLLECTION_PREFIX_BYTES])
    )


class LockPlanner:
    """Chooses the locks of one driver's commits. Every choice is safe, so its threads need not agree."""

    def __init__(self) -> None:
        self.expects_row_waiters = True
        """Whether a release up to 0.5 may be running. If one does unexpectedly, it can only be delayed."""
        self._next_check_s: dict[str, float] = {}
        """When to look for waiters again, for each space in which commits are known to finish.

        A commit that waits for a lost standby keeps its session even after a disconnect. Commits on other
        keys would join it until the server has no connection left. So a commit to any other space locks all
        of it, and times out behind such a session without leaving one.
        """

    @contextmanager
    def plan(self, space_name: str, commit: Commit) -> Iterator[dict[str, Parameter]]:
        """Yield the parameters of `TAKE_LOCKS` to a block that runs the commit."""
        now_s, check_s = time.monotonic(), self._next_check_s.get(space_name)
        writes = bool(commit.rows or commit.cleared)
        locks = key_locks(space_name, commit) if writes and check_s is not None else {}
        is_check_due = self.expects_row_waiters and check_s is not None and now_s >= check_s
        if checks_waiters := bool(locks) and is_check_due:
            self._next_check_s[space_name] = now_s + WAITER_CHECK_INTERVAL_S
        try:
            yield {"locks": tuple(locks), "lock_modes": (*locks.values(),), "checks_waiters": checks_waiters}
        except EngineError as error:
            if type(error) is EngineError:  # The outcome is unknown.
                self._next_check_s.pop(space_name, None)
            raise
        if writes and not locks:
            self._next_check_s[space_name] = now_s
