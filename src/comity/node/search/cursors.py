"""The cursors of FT.AGGREGATE. Each lives in the memory of one node, and belongs to a user."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

from comity.keyspaces import indexes
from comity.node.clients.connection import Connection
from comity.node.control.metadata_group import MetadataGroup
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.node.search.aggregation import Aggregation
from comity.replica import NEVER
from comity.store.errors import CommandError
from comity.store.search.options import over_limit
from comity.store.state.index_definition import Definition
from comity.units import MILLISECOND_NS, SECOND_NS

MAX_CURSORS = 1024
SWEEP_NS = SECOND_NS
NODE_TAGS = 1 << 12
FIRST_NUMBER = 1 << 52
"""A cursor's number has this bit, 40 random ones and a tag of its node, and so is exact in JavaScript."""
ELSEWHERE = b": another node made it, so send FT.CURSOR to the node that answered FT.AGGREGATE"


@dataclass(eq=False, slots=True)
class Cursor:
    """An aggregation that has more rows."""

    number: int
    aggregation: Aggregation
    definition: Definition
    database: int
    user: bytes
    rows: int
    """The last COUNT."""
    expires_ns: int = NEVER
    """`NEVER` while a command uses it."""


class Cursors:
    """The open cursors of this node."""

    def __init__(self, context: NodeContext, metadata: MetadataGroup) -> None:
        self._context, self._metadata = context, metadata
        self._open: dict[int, Cursor] = {}
        self._timer = context.timers.register(TimerId.SEARCH_CURSORS, self._sweep)

    def open(self, connection: Connection, aggregation: Aggregation, rows: int) -> Cursor:
        """Return a new idle cursor, or raise `CommandError`."""
        assert aggregation.pipeline is not None
        if len(self._open) >= MAX_CURSORS:
            raise over_limit(b"the number of cursors at this node", MAX_CURSORS)
        number = 0
        while not number or number in self._open:
            drawn = int.from_bytes(self._context.random_bytes(5))
            number = FIRST_NUMBER + drawn * NODE_TAGS + self._context.node % NODE_TAGS
        definition = aggregation.pipeline.plan.definition
        cursor = Cursor(number, aggregation, definition, connection.database, _user_of(connection), rows)
        self._open[number] = cursor
        self.put_back(cursor)
        return cursor

    def take(self, connection: Connection, number: int, missing: bytes) -> Cursor:
        """Reserve an idle cursor of the client's user and database, or raise the error `missing`."""
        cursor, owner = self._open.get(number), (_user_of(connection), connection.database)
        if cursor is None or (cursor.user, cursor.database) != owner or self._has_lapsed(cursor):
            is_foreign = number >= FIRST_NUMBER and (number - self._context.node) % NODE_TAGS
            raise CommandError(missing + ELSEWHERE if is_foreign else missing)
        if cursor.expires_ns == NEVER:
            raise CommandError(b"ERR another connection is reading this cursor")
        cursor.expires_ns = NEVER
        return cursor

    def put_back(self, cursor: Cursor) -> None:
        """Start a cursor's idle time."""
        cursor.expires_ns = self._context.now_ns + cursor.aggregation.request.max_idle_ms * MILLISECOND_NS
        self._timer.advance(self._context.now_ns + SWEEP_NS)

    def close(self, cursor: Cursor) -> None:
        """Delete a cursor."""
        self._open.pop(cursor.number).aggregation.close()

    def _index_numbers(self, database: int) -> set[int]:
        return {each.number for each in indexes.indexes_of(self._metadata.catalogue, database)}

    def _has_lapsed(self, cursor: Cursor, index_numbers: Callable[[int], set[int]] | None = None) -> bool:
        is_dropped = cursor.definition.number not in (index_numbers or self._index_numbers)(cursor.database)
        return is_dropped or cursor.expires_ns <= self._context.now_ns

    def _sweep(self) -> None:
        index_numbers = cache(self._index_numbers)
        for cursor in list(self._open.values()):
            if cursor.expires_ns != NEVER and self._has_lapsed(cursor, index_numbers):
                self.close(cursor)
        self._timer.set(self._context.now_ns + SWEEP_NS if self._open else NEVER)


def _user_of(connection: Connection) -> bytes:
    permissions = connection.login.permissions
    return b"default" if permissions is None else permissions.name
