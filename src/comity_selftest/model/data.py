"""The model's data: immutable values that a search can share between its states."""

from typing import Any, NamedTuple

import msgspec

from comity.store.engines.layout import Cell
from comity.store.feed.records import NO_TYPE
from comity.store.state.context import CommandContext
from comity.store.types.registry import TYPE_BY_KIND
from comity.store.types.small_order import compacted
from comity.store.values.paged_string import as_string
from comity.store.values.value import KINDS, new_value

Key = tuple[int, bytes]
"""A database, or one of the two numbers below, and a name."""
LIBRARIES = -1
"""In place of a database: the source of each function library."""
RECEIPTS = -2
"""In place of a database: the reply to each request in CLIENT ONCE."""
STRING = 0


class Stored(NamedTuple):
    """A key's value, without any trace of how a replica lays it out."""

    content: bytes
    kind: int = STRING
    """`STRING`, or a collection's `Kind.number`."""
    expires_ms: int = 0

    @property
    def first_expiry_ms(self) -> int:
        """The time at which the key or one of its fields expires first, or 0 for never."""
        has_field_ttls = self.kind != STRING and KINDS[self.kind].has_field_ttls
        field_ms = msgspec.msgpack.decode(self.content)[0] if has_field_ttls else 0
        return min(filter(None, (self.expires_ms, field_ms)), default=0)


Data = dict[Key, Stored]


class Change(NamedTuple):
    """What a change feed says about a key's new state. The default is that of a missing key."""

    type: bytes = NO_TYPE
    expires_ms: int = 0
    value: bytes | None = None

    @classmethod
    def of(cls, stored: Stored | None) -> Change:
        """Return the state of a key with this value."""
        if stored is None:
            return cls()
        if stored.kind == STRING:
            return cls(b"string", stored.expires_ms, stored.content)
        kind = KINDS[stored.kind]
        if TYPE_BY_KIND[kind].event_value is None:
            return cls(kind.name, stored.expires_ms)
        _, [(_, pieces)], _ = msgspec.msgpack.decode(stored.content)
        return cls(kind.name, stored.expires_ms, b"".join(pieces))

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the key has a TTL that has ended."""
        return 0 < self.expires_ms <= now_ms


def freeze(cell: Cell) -> Stored:
    """Return the value in a store's cell."""
    value, _, expires_ms = cell
    if (string := as_string(value)) is not None:
        return Stored(bytes(string), STRING, expires_ms)
    trees = []
    for tree in value.trees:
        spans = list(tree.spans())
        trees.append([[item for span in spans for item in span[side]] for side in (0, 1)])
    if not any(keys for keys, _ in trees[value.kind.first :]):
        del trees[value.kind.first :]
    order = compacted(value.order, trees[0][0])
    content = msgspec.msgpack.encode((value.metadata or None, trees, order))
    return Stored(content, value.kind.number, expires_ms)


def thaw(stored: Stored, context: CommandContext) -> Any:
    """Return a new string or collection for `context.put`."""
    if stored.kind == STRING:
        return stored.content
    value = new_value(KINDS[stored.kind], context.rows)
    value.metadata, trees, value.order = msgspec.msgpack.decode(stored.content)
    if len(trees) > len(value.trees):
        value.add_optional_trees()
    return value.fill(*trees)
