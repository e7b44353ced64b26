"""Compares the keys of a restored image with those of a running cluster, and makes them equal."""

import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, compress, islice
from typing import NamedTuple

import redis

from comity.backup.image import Image
from comity.ops.transfer.connection import is_error
from comity.ops.transfer.target import Target
from comity.store.engines.layout import Cell
from comity.store.values.field_ttl import has_expired

COMPARED_KEYS = 200
"""The number of keys whose live values are fetched together."""


class Difference(NamedTuple):
    """A key that differs between the image and the cluster."""

    key: bytes
    wanted: Cell | None
    """The key's record in the image, or None if the key has to be deleted."""
    is_later_write: bool
    """Whether the cluster has a value that a restore would destroy."""


def _batches[Item](items: Iterable[Item]) -> Iterator[list[Item]]:
    rest = iter(items)
    while batch := list(islice(rest, COMPARED_KEYS)):
        yield batch


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


@dataclass(frozen=True, slots=True)
class Comparison:
    """Some keyspaces of one database, in an image and in the cluster to which `target` is connected."""

    image: Image
    keyspaces: Collection[str]
    target: Target
    prefix: bytes
    """The text with which all their keys begin."""
    owns: Callable[[bytes], str | None]
    """Returns the one of `keyspaces` that a live key belongs to, or None if it must be left alone."""

    def differences(self) -> Iterator[Difference]:
        """Yield the keys that differ. A key whose expiry time has passed counts as absent from the image."""
        if stores := [name.encode() for name in self.keyspaces if name in self.image.stores]:
            self.target.copy_stores(stores)
        for key in live_keys(self.target, self.prefix):
            if (keyspace := self.owns(key)) is not None and not self._is_in_image(keyspace, key):
                yield Difference(key, None, is_later_write=True)
        cells = chain.from_iterable(map(self.image.cells, self.keyspaces))
        yield from differing(self.target, ((key, cell) for _, key, cell in cells))

    def _is_in_image(self, keyspace: str, key: bytes) -> bool:
        machine = self.image.machines.get(self.image.shard_maps[keyspace].group_of(key))
        if machine is None:
            return False
        context = machine.context
        if context.hot_bytes + context.rows.hot_bytes > context.cache_bytes:
            context.rotate()
        return (cell := context.cell(key)) is not None and _is_alive(cell)

    def apply(self, differences: Iterable[Difference]) -> Iterator[Difference]:
        """Write the image's side of each difference, and yield those that are written. The last ones are
        complete only when the iterator ends.
        """
        return write(self.target, differences)


def live_keys(target: Target, prefix: bytes) -> Iterator[bytes]:
    """Yield the cluster's keys that begin with a text, some perhaps twice."""
    pattern = re.sub(rb"([*?\[\\])", rb"\\\1", prefix) + b"*"
    return chain.from_iterable(target.scan(target.only_database, pattern))


def differing(target: Target, cells: Iterable[tuple[bytes, Cell]]) -> Iterator[Difference]:
    """Yield the unexpired keys that the cluster is not known to have with these records."""
    database = target.only_database
    for batch in _batches(each for each in cells if _is_alive(each[1])):
        exists = target.read(database, [(b"EXISTS", key) for key, _ in batch])
        for error in filter(is_error, exists):
            raise error
        held = iter(target.holds_cells(database, compress(batch, exists)))
        for (key, cell), found in zip(batch, exists, strict=True):
            if not (found and next(held)) and _is_alive(cell):
                yield Difference(key, cell, is_later_write=bool(found))


def write(target: Target, differences: Iterable[Difference]) -> Iterator[Difference]:
    """See `Comparison.apply`. Raises `redis.ResponseError` once the cluster has rejected a key."""
    for each in differences:
        if each.wanted is None:
            target.delete(target.only_database, each.key)
        else:
            target.put_cell(target.only_database, each.key, each.wanted)
        require_no_rejection(target)
        yield each
    target.flush()
    require_no_rejection(target)


def require_no_rejection(target: Target) -> None:
    """Raise `redis.ResponseError` if the cluster has rejected a key."""
    for _, key, reason in target.report.rejections():
        raise redis.ResponseError(f"the key {repr(key[:60])[1:]} was rejected: {reason}")


def _is_alive(cell: Cell) -> bool:
    return not has_expired(cell, _now_ms())
