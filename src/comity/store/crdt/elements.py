"""CRDT writes to the elements of hashes, sets and sorted sets. Each element merges independently.

An add is recorded even if the element already exists, so that it wins over a concurrent removal.
"""

from collections.abc import Callable, Iterable, Mapping

from comity.formats.resp import OK
from comity.formats.resp import integer as number
from comity.store.compat.arguments import INTEGER_MAX, INTEGER_MIN, OVERFLOW, arity_error, integer
from comity.store.crdt.cell import content, expiry_ms
from comity.store.crdt.cells import OWN_CELL_NAME, element_bytes, element_cell_name
from comity.store.crdt.changes import Changes
from comity.store.errors import CommandError
from comity.store.state.context import WRONG_TYPE
from comity.store.types.elements import parse_score
from comity.store.types.sorted_sets.changes import parse_zadd_options
from comity.store.types.sorted_sets.geo import as_zadd_arguments
from comity.store.types.sorted_sets.order import sortable_score
from comity.store.values.value import HASH, SET, SORTED_SET, Kind

Add = Callable[[Changes, list[bytes]], bytes]
"""A handler that adds or removes elements: it takes the pending changes and the arguments, and returns the
reply.
"""

MAX_COLLECTION_BYTES = 16 << 20
"""The limit on the `element_bytes` of a key's live elements. DEL, backups and migrations take all at once."""
COLLECTION_TOO_LARGE = (
    b"ERR the value would exceed %d bytes, the limit for a collection in a gossip keyspace; use a raft, "
    b"chain or primary-backup keyspace" % MAX_COLLECTION_BYTES
)


def _exists(changes: Changes, kind: Kind) -> bool:
    """Return whether clients see the key. Raise WRONGTYPE if it holds another type."""
    own = changes.change_for(OWN_CELL_NAME).entries
    if 0 < expiry_ms(own) <= changes.now_ms:
        return False
    if content(own) is not None or (found := changes.kind()) not in (None, kind):
        raise CommandError(WRONG_TYPE)
    return found is not None


def _prepare_add(changes: Changes, kind: Kind) -> None:
    """If the key is new, remove what an earlier one has left: expired data, or a TTL that outlived a DEL."""
    if not _exists(changes, kind):
        changes.remove()


def _check_size(changes: Changes, kind: Kind, added: Mapping[bytes, bytes]) -> None:
    """Raise `CommandError` if these values of elements make the collection grow beyond its limit."""
    size = before = changes.live_bytes()
    for element, data in added.items():
        old = content(changes.change_for(element_cell_name(kind, element)).entries)
        size += element_bytes(element, data) - element_bytes(element, old)
    if size > max(before, MAX_COLLECTION_BYTES):
        raise CommandError(COLLECTION_TOO_LARGE)


def _put(changes: Changes, kind: Kind, elements: list[bytes], values: list[bytes]) -> list[bytes | None]:
    """Write elements, and return the previous value of each, or None."""
    _prepare_add(changes, kind)
    if not changes.is_copy:
        _check_size(changes, kind, dict(zip(elements, values, strict=True)))
    before = []
    for element, data in zip(elements, values, strict=True):
        change = changes.change_for(element_cell_name(kind, element))
        before.append(content(change.entries))
        change.overwrite(data, 0)
    return before


def sadd(changes: Changes, args: list[bytes]) -> bytes:
    """An add wins over a concurrent removal of the same member."""
    return number(_put(changes, SET, args[2:], [b""] * (len(args) - 2)).count(None))


def hset(changes: Changes, args: list[bytes]) -> bytes:
    """Each field is a last-writer-wins register, ordered by timestamp and then node ID."""
    if len(args) % 2:
        raise arity_error(args[0])
    added = _put(changes, HASH, args[2::2], args[3::2]).count(None)
    return OK if args[0].upper() == b"HMSET" else number(added)


def hincrby(changes: Changes, args: list[bytes]) -> bytes:
    """Each field is a counter: concurrent increments add up."""
    amount = integer(args[3])
    _prepare_add(changes, HASH)
    change = changes.change_for(element_cell_name(HASH, args[2]))
    data = content(change.entries)
    try:
        total = integer(b"0" if data is None else data) + amount
    except CommandError:
        raise CommandError(b"ERR hash value is not an integer") from None
    if not INTEGER_MIN <= total <= INTEGER_MAX:
        raise CommandError(OVERFLOW)
    _check_size(changes, HASH, {args[2]: b"%d" % total})
    change.increment(amount)
    return number(total)


def zadd(changes: Changes, args: list[bytes]) -> bytes:
    """Each score is a last-writer-wins register, ordered by timestamp and then node ID."""
    options, first = parse_zadd_options(args)
    scores = [sortable_score(parse_score(None, text)) for text in args[first::2]]
    before = zip(_put(changes, SORTED_SET, args[first + 1 :: 2], scores), scores, strict=True)
    return number(sum([old != score if options else old is None for old, score in before]))


def geoadd(changes: Changes, args: list[bytes]) -> bytes:
    """Coordinates are stored as scores, and merge as for ZADD."""
    return zadd(changes, as_zadd_arguments(args))


def remove_elements(changes: Changes, kind: Kind, elements: Iterable[bytes]) -> bytes:
    """Remove elements, and reply with the number that clients could see.

    An expired key keeps its other elements, because another replica may have renewed its TTL in time.
    """
    exists = _exists(changes, kind)
    found = [changes.change_for(element_cell_name(kind, element)) for element in dict.fromkeys(elements)]
    gone = [change for change in found if content(change.entries) is not None]
    for change in gone:
        change.remove()
    if exists and changes.kind() is None:
        changes.change_for(OWN_CELL_NAME).remove()
    return number(len(gone) if exists else 0)


def _make_remove_handler(kind: Kind) -> Add:
    def take(changes: Changes, args: list[bytes]) -> bytes:
        """Removes the elements that this replica has seen. A concurrent add wins."""
        return remove_elements(changes, kind, args[2:])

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
