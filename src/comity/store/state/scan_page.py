"""The walk of one SCAN call. It treats the first keys of a page together, which is several times cheaper than
passing each through `WriteBackCache.walk_step`, and leaves the rest to that: deleted keys and the page's end.
"""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import chain, islice, takewhile
from typing import NamedTuple

from xxhash import xxh3_64_digest

from comity.store.compat.glob import MAX_COMPARISONS
from comity.store.engines.key_slices import key_slices
from comity.store.engines.layout import ABSENT, HASH_BYTES, VALUE, Cell, prefix_end
from comity.store.engines.reader import MAX_SLICE_RECORDS
from comity.store.state.name_filter import NameFilter
from comity.store.state.probe_keys import FIRST_PLACE, without_probe_keys
from comity.store.state.write_back_cache import STEP_DELETED_KEYS, UNDECODED, WriteBackCache
from comity.store.values.records import decode_header

MAX_HEAD_KEYS = 10_000
MAX_HEAD_BYTES = 4 << 20
"""About the most keys that are treated together, and the size of their records."""


class PageWalk(NamedTuple):
    """The keys from a cursor on, without those of the probe. A value may only be asked for its type."""

    cells: Iterator[tuple[bytes, Cell]]
    omitted_keys: int = 0
    """How many keys of the page are not in `cells`, because the pattern rejects them."""
    omitted_bytes: int = 0
    """The length of their names."""


def walk_page(
    cache: WriteBackCache, position: int, names: NameFilter | None, count: int, max_bytes: int
) -> PageWalk:
    """Begin a `walk_step` for a page that ends after `count` keys, or after `max_bytes` of their names."""
    family = cache.family
    start, place_at, name_at = family + position.to_bytes(HASH_BYTES), len(family), len(family) + HASH_BYTES
    keys, held = _head(cache, start, min(count + 1, MAX_HEAD_KEYS), names)
    size = len(b"".join(keys)) - name_at * len(keys)
    if size >= min(max_bytes, MAX_COMPARISONS):  # The pattern's error for a longer name must not be lost.
        keys, size = [], 0
    kept = keys
    if names is not None and len(keys) > 2:
        # Whether the page ends depends on the buckets of the last two keys, so these are never omitted.
        kept = names.select(list(filter(keys[-2].__gt__, held)), name_at) + keys[-2:]
    head = [
        (key[place_at:], decode_header(cell) if isinstance(cell := held.get(key, UNDECODED), bytes) else cell)
        for key in kept
    ]

    def rest() -> Iterator[tuple[bytes, Cell]]:
        resume = keys[-1] + b"\0" if keys else start
        is_wanted = None if names is None else names.select_one
        max_deleted = STEP_DELETED_KEYS + 2 * count
        yield from without_probe_keys(cache.walk_step_from(resume[place_at:], is_wanted, max_deleted))

    omitted_bytes = size - (sum(map(len, kept)) - name_at * len(kept))
    return PageWalk(chain(head, rest()), len(keys) - len(kept), omitted_bytes)


def _head(
    cache: WriteBackCache, start: bytes, count: int, names: NameFilter | None
) -> tuple[list[bytes], dict[bytes, bytes | Cell]]:
    """Return up to `count` engine keys from `start` on as a flush would leave them. They end before any
    deleted key and any that may be the probe's. Also return, in order, the records or cells of at least
    those that may match.
    """
    engine, is_wanted = cache.scanned_engine(), len if names is None else names.has_literal
    counts = [min(left, MAX_SLICE_RECORDS) for left in range(count, 0, -MAX_SLICE_RECORDS)]
    slices = key_slices(engine, start, prefix_end(cache.family), counts, is_wanted)
    keys: list[bytes] = []
    held: dict[bytes, bytes | Cell] = {}
    room = MAX_HEAD_BYTES
    for found, records, size in cache.rows.reader.while_fast(engine, slices):
        keys += found
        held.update(records)
        cache.rows.step_many(len(found))
        if (room := room - size) <= 0:
            break
    end = cache.family + FIRST_PLACE
    if keys and (cache.dirty or cache.flushing) and (unflushed := _unflushed_cells(cache, start, keys)):
        keys = sorted([*keys, *unflushed.keys() - keys])[: len(keys)]
        held = dict(sorted((held | unflushed).items()))
        end = min([end, *[key for key, cell in unflushed.items() if cell[VALUE] is None]])
    del keys[bisect_left(keys, end) :]
    return keys, held


def _unflushed_cells(cache: WriteBackCache, start: bytes, stored: list[bytes]) -> dict[bytes, Cell]:
    """Return the unflushed cells that can be among as many keys from `start` on as there are `stored`."""
    family = cache.family
    place_at, name_at = len(family), len(family) + HASH_BYTES
    names = [key[name_at:] for key in stored]
    changed = [
        xxh3_64_digest(name) + name for name in cache.dirty.keys() & names | cache.flushing.keys() & names
    ]
    created = takewhile(stored[-1][place_at:].__gt__, cache.unflushed_hashed_keys(start[place_at:]))
    places = chain(changed, islice(created, len(stored)))
    return {family + place: cache.unflushed_cell(place[HASH_BYTES:]) or ABSENT for place in places}
