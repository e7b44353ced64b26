"""Two partial indexes that find the keys with TTLs, and the thread that builds them.

They index expressions over the stored rows, so they cover the writes of every release, and hold no data of
their own. The price is that PostgreSQL no longer makes heap-only (HOT) updates in the table. A column for the
expiry would keep those, but the stored rows lack it.
"""

# ruff: noqa: S608  # Only constants, OIDs and names that the server has quoted are formatted into the SQL.

import secrets
import threading
import time
from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple

from comity.protocols.engine.contract import EngineError, Range, Rejected, Space
from comity.server.external._postgresql_connection import Connection, Parameter
from comity.server.external._postgresql_functions import Transact

FIRST_RETRY_S, LAST_RETRY_S = 30.0, 3600.0
"""The pause after a failed build doubles between these, because each attempt may read the whole table."""
MAX_STAGGER_MS = 1000
"""A build starts after a random delay, so that of processes that start together, one sees the other's."""
INSPECTION_TIMEOUT_S = 10.0
NO_PERMISSION = "the role must own comity_rows, and have CREATE on its schema"


class Index(NamedTuple):
    """An index of the keys that meet a `condition`, ordered by `position`.

    The expressions must not fail for any row. To change one, change the `tag` too.
    """

    tag: str
    position: str
    condition: str

    @property
    def space(self) -> str:
        """The first column. Its tag identifies the index under any name, such as in a copy of the table. It
        also keeps the planner from choosing the primary key.
        """
        return f"(space || '/{self.tag}')"

    @property
    def copies(self) -> str:
        """The rows of `pg_index` for this index, valid or not."""
        return f"""pg_index WHERE indrelid = to_regclass('comity_rows')
            AND strpos(pg_get_expr(indexprs, indrelid), '''/{self.tag}''') > 0"""

    @property
    def scan(self) -> str:
        """A query that returns no row without a valid index, and then does not read the table."""
        return f"""SELECT at, place FROM (SELECT) AS one LEFT JOIN (
                SELECT {self.position} AS at, place FROM comity_rows
                WHERE {self.space} = %(name)s || '/{self.tag}' AND {self.condition}
                AND {self.position} >= %(start)s AND {self.position} < %(end)s ORDER BY 1 LIMIT %(most)s
            ) AS page ON true WHERE EXISTS (SELECT FROM {self.copies} AND indisvalid) ORDER BY at"""

    @property
    def inspect(self) -> str:
        """A query for `_State`. Autovacuum takes the same lock as a build, but has no user, and yields."""
        return f"""SELECT oid::bigint, relnamespace::regnamespace::text,
                pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relnamespace, 'CREATE'),
                current_setting('transaction_read_only') = 'on' OR EXISTS (
                    SELECT FROM pg_locks JOIN pg_stat_activity USING (pid)
                    WHERE relation = tables.oid AND datname = current_database()
                    AND mode = 'ShareUpdateExclusiveLock' AND usesysid IS NOT NULL),
                EXISTS (SELECT FROM {self.copies} AND indisvalid),
                ARRAY (SELECT indexrelid::regclass::text FROM {self.copies} AND NOT indisvalid)
            FROM pg_class AS tables WHERE oid = to_regclass('comity_rows')"""

    def create(self, schema: str, table_oid: int) -> str:
        """Return the statement that builds it. A renamed table keeps its indexes, so the name has the OID."""
        return f"""CREATE INDEX CONCURRENTLY IF NOT EXISTS comity_{self.tag}_{table_oid}
            ON {schema}.comity_rows ({self.space}, ({self.position})) WHERE {self.condition}"""


def _after_integer(at: str) -> str:
    """Return the position that follows the unsigned MessagePack integer at a position of the value."""
    return f"{at} + 1 + (1 << position(substr(value, {at}, 1) IN decode('cccdcecf', 'hex')) >> 1)"


# These follow `expires_ms` and `may_have_field_ttls` in `store.leaderless.registers`. SQL counts from 1.
_IS_KEY = "substr(place, 1, 1) = 'k'"
BY_EXPIRY = Index(
    "expiry",
    "substr(value, 10, 8) || substr(place, 2, 8)",
    f"{_IS_KEY} AND substr(value, 10, 8) > decode('0000000000000000', 'hex')",
)
WITH_FIELD_TTLS = Index(
    "fields",
    "substr(place, 1, 9)",
    f"""{_IS_KEY} AND position(substr(value, 1, 1) IN decode('0282', 'hex')) > 0
        AND substr(value, {_after_integer(_after_integer("19"))}, 1) > decode('91', 'hex')""",
)
INDEXES = {each.tag: each for each in (BY_EXPIRY, WITH_FIELD_TTLS)}


class _State(NamedTuple):
    """The row of `Index.inspect`."""

    table_oid: int
    schema: str
    may_build: bool
    must_wait: bool
    """Whether the server is read-only or another session is building. Two builds would deadlock."""
    is_valid: bool
    invalid_copies: list[str]
    """What unfinished builds have left."""


class ExpiryIndexes:
    """Scans the indexes, and builds those that are missing. It is thread-safe."""

    def __init__(self, transact: Transact, connect: Callable[[], Connection]) -> None:
        self._transact, self._connect = transact, connect
        self._building = threading.Lock()
        self._failure = ""
        self._retry_at_s, self._retry_pause_s = float("-inf"), FIRST_RETRY_S

    def scan(self, space: Space, tag: str, positions: Range, limit: int) -> list[tuple[bytes, bytes]] | None:
        """Return the first entries of an index in a range, as (position, row key), without a check of the
        fence. Return None while the index is yet to be built, and raise `Rejected` if that does not work.
        """
        index = INDEXES[tag]
        given: dict[str, Parameter] = {"name": space.name, "most": limit, **positions._asdict()}
        if found := self._transact([index.scan], given, writes=False):
            return [(position, place) for position, place in found if place is not None]
        if time.monotonic() < self._retry_at_s:
            raise Rejected(self._failure)
        if self._building.locked():
            return None
        for state in map(_State._make, self._transact([index.inspect], {}, writes=False)):
            if not state.may_build:
                raise Rejected(NO_PERMISSION)
            if not state.must_wait and self._building.acquire(blocking=False):
                threading.Thread(target=self._build_all, name="comity-expiry-index", daemon=True).start()
        return None

    def _build_all(self) -> None:
        """Build on a connection outside the pool, because it may take hours."""
        try:
            time.sleep(secrets.randbelow(MAX_STAGGER_MS) / 1000)
            with closing(self._connect()) as connection:
                for index in INDEXES.values():
                    _build(connection, index)
            self._retry_pause_s = FIRST_RETRY_S
        except EngineError as error:
            self._failure, self._retry_at_s = str(error), time.monotonic() + self._retry_pause_s
            self._retry_pause_s = min(2 * self._retry_pause_s, LAST_RETRY_S)
        finally:
            self._building.release()


def _build(connection: Connection, index: Index) -> None:
    for state in map(
        _State._make, connection.transact([index.inspect], {}, INSPECTION_TIMEOUT_S, writes=False)
    ):
        if state.must_wait or state.is_valid:
            return
        for name in state.invalid_copies:
            connection.run_maintenance(f"DROP INDEX CONCURRENTLY IF EXISTS {name}")
        connection.run_maintenance(index.create(state.schema, state.table_oid))
