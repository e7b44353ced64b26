"""Copies the stored records of a restored shard into the storage engine of a new node, without decoding them.

The copy looks like an installed snapshot: its log starts after it, so later replicas receive a snapshot too.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice

from msgspec.structs import replace

from comity.backup.image import NO_ORIGIN, apply_commands, flush
from comity.store.commands.migration import DELETE_MIGRATED
from comity.store.engines import Engine, layout
from comity.store.limits import StoreLimits
from comity.store.machine.state_machine import StateMachine
from comity.store.persistence.meta import Meta, encode_meta
from comity.store.state.probe_keys import FIRST_POSITION, is_probe_key

COPIED_FAMILIES = (
    layout.FAMILY_CELLS,
    layout.FAMILY_EXPIRY,
    layout.FAMILY_ROWS,
    layout.FAMILY_FIELDS,
    layout.FAMILY_ORDER,
    layout.FAMILY_SEARCH,
)
"""The keys and their indexes. Client sessions, watches and the change feed belong to the old cluster."""
SLICE_BYTES = 512 << 10
"""The size of the records at which they are written."""
CACHE_BYTES = 4 << 20
"""The limit on cached data, and on unwritten data, while keys are deleted from the copy."""
DELETED_KEYS = 100
"""The number of keys that one command deletes."""

_NAME_AT = layout.PREFIX_BYTES + 1 + layout.HASH_BYTES
"""Where the key's name starts in the engine key of its record, and in that of its expiry time."""


def copy_shard(
    source: StateMachine,
    engine: Engine,
    group: int,
    initial: Meta,
    *,
    is_foreign: Callable[[bytes], bool] | None,
    now_ms: int,
    on_copied: Callable[[int], None],
    is_adopted: bool = False,
) -> int:
    """Give the empty `group` the keys of a flushed state machine, and return how many `Image.cells` yields.

    Those that have expired by `now_ms` are counted and left out. `initial` is the group's meta record without
    the keys. `on_copied` receives the number of keys in each write. The caller must sync the engine.

    If the group `is_adopted`, it already has all of the source's records, and only loses those not to copy.
    """
    context, has_foreign_keys = source.context, False
    families: Iterable[int] = COPIED_FAMILIES
    if is_adopted:
        initial = replace(initial, generation=layout.generation_of(context.prefix))
        clear_group(engine, group, [_family_range(context.prefix, family) for family in COPIED_FAMILIES])
        families = [layout.FAMILY_CELLS] if is_foreign else []
        on_copied(0 if is_foreign else context.keys)
    prefix = layout.generation_prefix(group, initial.generation)
    for family in families:
        for records in _slices(source.engine.scan_once(*_family_range(context.prefix, family)), prefix):
            if family == layout.FAMILY_CELLS:
                if is_foreign and not has_foreign_keys:
                    has_foreign_keys = any(map(is_foreign, [place[_NAME_AT:] for place, _ in records]))
                on_copied(len(records))
            if not is_adopted:
                engine.write(records)
    # Versions of keys and IDs of collections are log indexes, which the new log must not use again.
    applied = max(initial.applied, source.applied + 1)
    meta = replace(
        initial, applied=applied, keys=context.keys, expires=context.expiry.count, weight=context.weight
    )
    engine.write([(layout.meta_key(group), encode_meta(meta))])

    copy = StateMachine(
        group, engine, StoreLimits(cache_bytes=CACHE_BYTES), NO_ORIGIN, ordered=source.ordered
    )
    if has_foreign_keys:
        _delete(copy, filter(is_foreign, _keys_from(source, 0)))
    probe_keys = filter(is_probe_key, _keys_from(source, FIRST_POSITION))
    _delete(copy, chain(probe_keys, _keys_expiring(source, 0, context.now_ms)))
    count = copy.context.keys
    _delete(copy, _keys_expiring(source, context.now_ms, now_ms))
    if copy.applied > applied:
        flush(copy)
        engine.write([(layout.origin_key(prefix, NO_ORIGIN[0]), None)])  # A later restore uses that origin.
    return count


def clear_group(engine: Engine, group: int, kept: Iterable[tuple[bytes, bytes]] = ()) -> None:
    """Delete a group's records, except those in the ranges [start, end) of `kept`."""
    bounds = sorted(chain(layout.group_range(group), *kept))
    gaps = zip(bounds[::2], bounds[1::2], strict=True)
    if used := [(start, end) for start, end in gaps if start < end and any(engine.scan(start, end))]:
        engine.write((), used)


def _family_range(prefix: bytes, family: int) -> tuple[bytes, bytes]:
    start = layout.family_prefix(prefix, family)
    return start, layout.prefix_end(start)


def _slices(records: Iterable[tuple[bytes, bytes]], prefix: bytes) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the records under another generation prefix, in lists of about `SLICE_BYTES`."""
    found, size, skip = [], 0, layout.PREFIX_BYTES
    for place, record in records:
        found.append((prefix + place[skip:], record))
        size += len(place) + len(record)
        if size >= SLICE_BYTES:
            yield found
            found, size = [], 0
    if found:
        yield found


def _keys_from(machine: StateMachine, position: int) -> Iterator[bytes]:
    return (place[layout.HASH_BYTES :] for place, _ in machine.context.walk(position))


def _keys_expiring(machine: StateMachine, after_ms: int, through_ms: int) -> Iterator[bytes]:
    family = layout.family_prefix(machine.context.prefix, layout.FAMILY_EXPIRY)
    start, end = (layout.expiry_key(family, at_ms + 1, b"") for at_ms in (after_ms, through_ms))
    return (place[_NAME_AT:] for place, _ in machine.engine.scan(start, max(start, end)))


def _delete(machine: StateMachine, keys: Iterator[bytes]) -> None:
    while some := list(islice(keys, DELETED_KEYS)):
        apply_commands(machine, [[DELETE_MIGRATED, *some]])
        if machine.dirty_bytes() > CACHE_BYTES:
            flush(machine)
