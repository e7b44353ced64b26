"""Checks that a restored cluster contains the same data as the replayed backup that it was created from."""

import time
from collections.abc import Iterator
from itertools import zip_longest

import msgspec

from comity.backup.image import Image
from comity.backup.replay import ProgressCallback
from comity.store.leaderless import registers
from comity.store.values.field_ttl import deadline_of
from comity.store.values.paged_string import as_string

PROGRESS_ITEMS = 1000
"""The number of compared strings and elements after which progress is reported."""


def _contents(image: Image, keyspace: str, now_ms: int) -> Iterator[tuple[bytes, object]]:
    """Yield a keyspace's contents in comparable form, skipping expired keys and hash fields."""
    for _, key, (value, _, expires_ms) in image.cells(keyspace):
        if 0 < expires_ms <= now_ms:
            continue
        if (string := as_string(value)) is not None:
            yield key, (expires_ms, bytes(string))
            continue
        if not value.kind.has_field_ttls:
            yield key, (value.kind.number, msgspec.msgpack.encode(value.metadata))
        for tree in value.trees[:1] if value.kind.has_field_ttls else value.trees:
            for places, values in tree.spans():
                for place, held in zip_longest(places, values):
                    until_ms = deadline_of(value, place) if value.kind.has_field_ttls else 0
                    if not 0 < until_ms <= now_ms:
                        yield key, msgspec.msgpack.encode((expires_ms, place, held, until_ms))
    for key, values in sorted(image.siblings_of(keyspace).items()):
        if older := [each for each in values[1:] if not 0 < registers.expires_ms(each) <= now_ms]:
            yield key, older


def first_difference(wanted: Image, found: Image, advance: ProgressCallback = lambda *_: None) -> str:
    """Describe the first difference between two images, or return "" if there is none.

    Both must have the same shards, so that their keys come in the same order. `advance` counts keys.
    """
    now_ms = time.time_ns() // 1_000_000
    if wanted.shard_maps.keys() != found.shard_maps.keys():
        return f"found keyspaces {sorted(found.shard_maps)}, expected {sorted(wanted.shard_maps)}"
    if wanted.catalogue.databases != found.catalogue.databases:
        return f"found swapped databases {found.catalogue.databases}, expected {wanted.catalogue.databases}"
    done, total, last_key = 0, sum(map(wanted.count_keys, wanted.shard_maps)), None
    for name in wanted.shard_maps:
        pairs = zip_longest(_contents(wanted, name, now_ms), _contents(found, name, now_ms))
        for count, (one, other) in enumerate(pairs):
            if one != other:
                return f"keyspace {name} differs at key {(one or other)[0][:100]!r}"
            if one[0] != last_key:
                done, last_key = done + 1, one[0]
            if not count % PROGRESS_ITEMS:
                advance(min(done, total), total)
    return ""
