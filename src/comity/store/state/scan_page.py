"""The walk of one SCAN call. It treats the first keys of a page together, which is several times cheaper than
passing each through `WriteBackCache.walk_step`, and leaves the rest to that: deleted keys and the page's end.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import chain, islice, takewhile
from operator import itemgetter
from typing import NamedTuple, cast

from xxhash import xxh3_64_digest

from comity.store.engines.layout import ABSENT, HASH_BYTES, VALUE, Cell, prefix_end
from comity.store.engines.steps import RecordOrGap
from comity.store.state.name_filter import NameFilter
from comity.store.state.probe_keys import FIRST_PLACE, without_probe_keys
from comity.store.state.write_back_cache import STEP_DELETED_KEYS, WriteBackCache
from comity.store.values.records import decode_header

MAX_HEAD_KEYS = 10_000
MAX_HEAD_BYTES = 4 << 20
"""About the most keys that are treated together, and the size of their records."""
_key_of = itemgetter(0)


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
    stored = cache.scan_engine(start, prefix_end(family))
    ahead = cache.rows.reader.read_ahead(
        stored, min(count + 1, MAX_HEAD_KEYS), MAX_HEAD_BYTES, cache.rows.step_many
    )
    keys, held = _head(cache, start, ahead)
    size = len(b"".join(keys)) - name_at * len(keys)
    if size >= max_bytes:
        keys, size = [], 0
    # Whether the page ends depends on the buckets of the last two keys, so these are never omitted.
    kept = keys
    if names is not None:
        kept = names.select(keys[:-2], name_at) + keys[-2:]
        held = [held[bisect_left(keys, key)] for key in kept]
    head = [
        (key[place_at:], decode_header(record) if isinstance(record, bytes) else record)
        for key, (_, record) in zip(kept, held, strict=False)
    ]

    def rest() -> Iterator[tuple[bytes, Cell]]:
        resume = keys[-1] + b"\0" if keys else start
        records = chain(ahead[bisect_left(ahead, resume, key=_key_of) :], cache.timed(stored))
        is_wanted = None if names is None else names.select_one
        max_deleted = STEP_DELETED_KEYS + 2 * count
        yield from without_probe_keys(
            cache.walk_step_over(records, resume[place_at:], is_wanted, max_deleted)
        )

    omitted_bytes = size - (sum(map(len, kept)) - name_at * len(kept))
    return PageWalk(chain(head, rest()), len(keys) - len(kept), omitted_bytes)


def _head(
    cache: WriteBackCache, start: bytes, ahead: list[RecordOrGap]
) -> tuple[list[bytes], Sequence[tuple[bytes, bytes | Cell]]]:
    """Return the first engine keys from `start` on as a flush would leave them, and a list that begins with
    the same keys, each with its record or cell. They are no more than `ahead` has, and end before any
    deleted key and any that may be the probe's.
    """
    has_gap = ahead and ahead[-1][1] is None
    held = cast("Sequence[tuple[bytes, bytes | Cell]]", ahead[:-1] if has_gap else ahead)
    keys, end = list(map(_key_of, held)), cache.family + FIRST_PLACE
    if keys and (cache.dirty or cache.flushing) and (unflushed := _unflushed_cells(cache, start, keys)):
        held = sorted((dict(held) | unflushed).items(), key=_key_of)[: len(keys)]
        keys = list(map(_key_of, held))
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
