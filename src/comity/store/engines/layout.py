"""The key layout in the storage engine. A cell is the record of one client key.

group u32 | generation u16 | family u8 | ...          all big-endian, so that bytes sort as numbers
cells    ... | xxh3_64(key) u64 | key             -> a record, see values/records.py
expiry   ... | expires_ms u64 | key               -> (empty)
clients  ... | client id                          -> msgpack, see client_sessions.py
origins  ... | node u64                           -> msgpack, see batch_dedup.py
forgotten .. | period u32 | trace 16 bytes        -> (empty), see expired_sessions.py
fields   ... | expires_ms u64 | key               -> (empty), the earliest field expiry of each hash
rows     ... | value u64 | row u32                -> msgpack, see values/rows.py
order    ...                                      -> msgpack, see ordered_index.py
deletions .. | slot u8                            -> msgpack, see state/deletions.py
feed     ... | [log index u64]                    -> a header, or an entry's events, see feed/log.py
search   ... | [index number u64]                 -> a version, or an index, see state/index_set.py
backlog  ... | kind u8 | [last index u64 | ...]   -> msgpack, see persistence/backlog.py
Generation 0 holds the meta record and the backlog, generations 1 and up the data: one is current, a
second one may be arriving as a snapshot, others are leftovers to be cleared.

Cells are in hash order, so that a SCAN cursor is a position that needs no state and means the same on every
node. A table of cursors would be lost in a failover. Hash ranges are then cheap to scan, which suits shards
and Merkle trees, but key ranges are not. FLUSHALL increments the generation, so it is one small write at any
data size.
"""

from collections.abc import Collection, Iterator
from itertools import repeat
from operator import itemgetter
from struct import Struct
from typing import Any, Final

from xxhash import xxh3_64_digest

Cell = tuple[Any, int, int]
"""A key's value, the index of the log entry that last wrote it, and when it expires in unix
milliseconds (0 for never). The value is bytes for a string, else a `values.value.Value`, and None for a key
that does not exist."""

# The positions in a `Cell`, which is a plain tuple because every write builds one.
VALUE: Final = 0
VERSION: Final = 1
EXPIRES_MS: Final = 2

ABSENT: Cell = (None, 0, 0)

FAMILY_META = 0
FAMILY_CELLS = 1
FAMILY_EXPIRY = 2
FAMILY_CLIENTS = 3
FAMILY_ORIGINS = 4
"""The batch deduplication records, one for each proposing node."""
FAMILY_FORGOTTEN = 5
"""The tombstones of evicted client sessions."""
FAMILY_ROWS = 6
"""The B-tree nodes of collections."""
FAMILY_FIELDS = 7
"""The index of hashes by their earliest field expiry."""
FAMILY_ORDER = 8
"""The root of the index of keys in byte order."""
FAMILY_DELETIONS = 9
"""The hashes of recently deleted keys, for WATCH."""
FAMILY_FEED = 10
"""The header and the records of the change feed."""
FAMILY_SEARCH = 11
"""The definitions and the roots of the search indexes."""
FAMILY_BACKLOG = 12
"""Compacted log entries that a follower still needs."""

GENERATION_META = 0
GENERATION_FIRST = 1
GENERATION_LAST = 0xFFFF

PREFIX_BYTES = 6
"""The group and generation before everything else in an engine key."""

ALL_GROUPS = (b"", b"\xff" * (PREFIX_BYTES + 2))
"""The range [start, end) of all engine keys."""

_prefix = Struct(">IH").pack
_expires = Struct(">Q").pack
_period = Struct(">I").pack
HASH_BYTES = 8
"""The length of the hash that precedes a client key in its engine key."""
ROW_NUMBER_BYTES = 12
"""The length of a row (B-tree node) number: 8 bytes for the collection's ID, and 4 for the row within it."""


def generation_prefix(group: int, generation: int) -> bytes:
    """Return the prefix of all engine keys in one generation of a group. A generation is a full copy of the
    group's data; installing a snapshot switches to a new one.
    """
    return _prefix(group, generation)


def group_start(group: int) -> bytes:
    """Return the lower bound of a group's engine keys."""
    return _prefix(group, 0)


def group_of(engine_key: bytes) -> int:
    """Return the ID of the group that owns an engine key."""
    return int.from_bytes(engine_key[:4], "big")


def generation_of(engine_key: bytes) -> int:
    """Return the generation that an engine key belongs to."""
    return int.from_bytes(engine_key[4:PREFIX_BYTES], "big")


def generation_range(group: int, first: int, last: int) -> tuple[bytes, bytes]:
    """Return the key range [start, end) of the generations `first` to `last`, inclusive."""
    end = _prefix(group, last + 1) if last < GENERATION_LAST else _after_group(group)
    return _prefix(group, first), end


def group_range(group: int) -> tuple[bytes, bytes]:
    """Return the range [start, end) of all engine keys of a group."""
    return generation_range(group, GENERATION_META, GENERATION_LAST)


def other_generations(group: int, generation: int) -> list[tuple[bytes, bytes]]:
    """Return the key ranges of all of a group's data generations except `generation`."""
    spans = []
    if generation > GENERATION_FIRST:
        spans.append(generation_range(group, GENERATION_FIRST, generation - 1))
    if generation < GENERATION_LAST:
        spans.append(generation_range(group, generation + 1, GENERATION_LAST))
    return spans


def _after_group(group: int) -> bytes:
    return _prefix(group + 1, 0) if group < 0xFFFFFFFF else b"\xff" * (PREFIX_BYTES + 1)


def meta_key(group: int) -> bytes:
    """Return the engine key of a group's meta record."""
    return _prefix(group, GENERATION_META) + bytes((FAMILY_META,))


def backlog_range(group: int) -> tuple[bytes, bytes]:
    """Return the key range [start, end) of a group's backlog."""
    start = family_prefix(_prefix(group, GENERATION_META), FAMILY_BACKLOG)
    return start, prefix_end(start)


def family_prefix(prefix: bytes, family: int) -> bytes:
    """Return the prefix of one kind of record (key family), within the generation of a group's data that has
    the prefix `prefix`.
    """
    return prefix + bytes((family,))


def keys_range(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the engine key range [start, end) of the key records and the expiry index under the generation
    prefix `prefix`.
    """
    return family_prefix(prefix, FAMILY_CELLS), family_prefix(prefix, FAMILY_EXPIRY + 1)


def spans_families(start: bytes, end: bytes) -> bool:
    """Return whether the engine key range [start, end) reaches beyond one key family."""
    return start[: PREFIX_BYTES + 1] != end[: PREFIX_BYTES + 1]


def prefix_end(prefix: bytes) -> bytes:
    """Return the exclusive upper bound of the keys that start with `prefix`, whose last byte must be below
    255.
    """
    return prefix[:-1] + bytes((prefix[-1] + 1,))


def cell_key(family: bytes, key: bytes) -> bytes:
    """Return the engine key under which a client key's record is stored. `family` is the prefix from
    `family_prefix`.
    """
    return family + xxh3_64_digest(key) + key


def cell_keys(family: bytes, keys: Collection[bytes]) -> Iterator[bytes]:
    """Yield the `cell_key` of each key."""
    return map(b"".join, zip(repeat(family), map(xxh3_64_digest, keys), keys))


def row_key(family: bytes, number: int) -> bytes:
    """Return the engine key of one row (tree node) of a large collection."""
    return family + number.to_bytes(ROW_NUMBER_BYTES, "big")


def collection_rows_range(family: bytes, value: int) -> tuple[bytes, bytes]:
    """Return the key range [start, end) of all rows of the collection with ID `value`."""
    return row_key(family, value << 32), row_key(family, value + 1 << 32)


def expiry_key(family: bytes, expires_ms: int, key: bytes) -> bytes:
    """Return the engine key of an entry of the expiry index."""
    return family + _expires(expires_ms) + key


def expiry_keys(family: bytes, entries: Collection[tuple[int, bytes]]) -> Iterator[bytes]:
    """Yield the `expiry_key` of each (expires_ms, key) entry."""
    times = map(_expires, map(itemgetter(0), entries))
    return map(b"".join, zip(repeat(family), times, map(itemgetter(1), entries)))


def decode_expiry_keys(family: bytes, engine_keys: Collection[bytes]) -> list[tuple[int, bytes]]:
    """Decode engine keys of the expiry index into (expires_ms, key) entries."""
    end = len(family) + 8
    times = map(int.from_bytes, map(itemgetter(slice(len(family), end)), engine_keys))
    return list(zip(times, map(itemgetter(slice(end, None)), engine_keys), strict=True))


def tombstone_period_prefix(number: int) -> bytes:
    """Return the key prefix of the session tombstones from time period `number`, without the family
    prefix.
    """
    return _period(number)


def tombstone_suffix(number: int, trace: bytes) -> bytes:
    """Return the engine key of a session tombstone without its family prefix: the time period `number`, then
    the client ID hash `trace`.
    """
    return _period(number) + trace


def origin_key(prefix: bytes, origin: int) -> bytes:
    """Return the engine key of a node's batch deduplication record."""
    return family_prefix(prefix, FAMILY_ORIGINS) + origin.to_bytes(8, "big")
