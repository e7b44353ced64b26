"""CRDT writes to the elements of hashes, sets and sorted sets. Each element merges independently.

An add is recorded even if the element already exists, so that it wins over a concurrent removal.
"""

from __future__ import annotations

from collections.abc import Callable

from comity.formats.resp import OK
from comity.formats.resp import integer as number
from comity.store.compat.arguments import INTEGER_MAX, INTEGER_MIN, arity_error, integer
from comity.store.crdt.cell import content, expiry_ms
from comity.store.crdt.cells import OWN_CELL_NAME, element_cell_name, kind_of
from comity.store.crdt.changes import Changes
from comity.store.errors import CommandError
from comity.store.state.context import WRONG_TYPE
from comity.store.types.elements import parse_score
from comity.store.types.sorted_sets.changes import parse_zadd_options
from comity.store.types.sorted_sets.geo import as_zadd_arguments
from comity.store.types.sorted_sets.order import sortable_score
from comity.store.types.strings.commands import OVERFLOW
from comity.store.values.value import HASH, SET, SORTED_SET, Kind

Add = Callable[[Changes, list[bytes]], bytes]
"""A handler that adds or removes elements: it takes the pending changes and the arguments, and returns the
reply.
"""


def _prepare_write(changes: Changes, kind: Kind) -> None:
    """Raise WRONGTYPE if the key holds another type. If it has expired, remove its data on all replicas."""
    own = changes.change_for(OWN_CELL_NAME).entries
    if 0 < expiry_ms(own) <= changes.now_ms:
        changes.remove()
    elif content(own) is not None or kind_of(changes.current_cells()) not in (None, kind):
        raise CommandError(WRONG_TYPE)


def _put(changes: Changes, kind: Kind, element: bytes, data: bytes = b"") -> bytes | None:
    """Write an element and return its previous value, or None."""
    change = changes.change_for(element_cell_name(kind, element))
    before = content(change.entries)
    change.overwrite(data, 0)
    return before


def sadd(changes: Changes, args: list[bytes]) -> bytes:
    """An add wins over a concurrent removal of the same member."""
    _prepare_write(changes, SET)
    return number(sum([_put(changes, SET, member) is None for member in args[2:]]))


def hset(changes: Changes, args: list[bytes]) -> bytes:
    """Each field is a last-writer-wins register, ordered by timestamp and then node ID."""
    if len(args) % 2:
        raise arity_error(args[0])
    _prepare_write(changes, HASH)
    pairs = zip(args[2::2], args[3::2], strict=True)
    added = sum([_put(changes, HASH, field, data) is None for field, data in pairs])
    return OK if args[0].upper() == b"HMSET" else number(added)


def hincrby(changes: Changes, args: list[bytes]) -> bytes:
    """Each field is a counter: concurrent increments add up."""
    amount = integer(args[3])
    _prepare_write(changes, HASH)
    change = changes.change_for(element_cell_name(HASH, args[2]))
    data = content(change.entries)
    try:
        total = integer(b"0" if data is None else data) + amount
    except CommandError:
        raise CommandError(b"ERR hash value is not an integer") from None
    if not INTEGER_MIN <= total <= INTEGER_MAX:
        raise CommandError(OVERFLOW)
    change.increment(amount)
    return number(total)


def zadd(changes: Changes, args: list[bytes]) -> bytes:
    """Each score is a last-writer-wins register, ordered by timestamp and then node ID."""
    options, pairs = parse_zadd_options(args)
    scores = [sortable_score(parse_score(None, text)) for text in pairs[::2]]
    _prepare_write(changes, SORTED_SET)
    before = [
        (_put(changes, SORTED_SET, member, score), score)
        for member, score in zip(pairs[1::2], scores, strict=True)
    ]
    return number(sum([old != score if options else old is None for old, score in before]))


def geoadd(changes: Changes, args: list[bytes]) -> bytes:
    """Coordinates are stored as scores, and merge as for ZADD."""
    return zadd(changes, as_zadd_arguments(args))


def _make_remove_handler(kind: Kind) -> Add:
    def take(changes: Changes, args: list[bytes]) -> bytes:
        """Removes the elements that this replica has seen. A concurrent add wins."""
        _prepare_write(changes, kind)
        found = [changes.change_for(element_cell_name(kind, element)) for element in dict.fromkeys(args[2:])]
        gone = [change for change in found if content(change.entries) is not None]
        for change in gone:
            change.remove()
        if gone and kind_of(changes.current_cells()) is None:
            changes.remove()
        return number(len(gone))

    return take


REMOVE_HANDLERS = {
    b"SREM": _make_remove_handler(SET),
    b"HDEL": _make_remove_handler(HASH),
    b"ZREM": _make_remove_handler(SORTED_SET),
}

ADD_HANDLERS: dict[bytes, Add] = {
    b"SADD": sadd,
    b"HSET": hset,
    b"HMSET": hset,
    b"HINCRBY": hincrby,
    b"ZADD": zadd,
    b"GEOADD": geoadd,
}
