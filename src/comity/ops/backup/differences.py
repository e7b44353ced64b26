"""Compares the keys of a restored image with those of a running cluster, and makes them equal."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, NamedTuple, TypeVar

import redis

from comity.backup.bootstrap import BATCH_BYTES, BATCH_COMMANDS
from comity.backup.image import Image
from comity.client.errors import reply_code
from comity.formats.errors import FormatError
from comity.ops.transfer.payloads import canonical_value
from comity.store.commands.dumps import FLAVOR
from comity.store.engines.layout import Cell
from comity.store.errors import CommandError
from comity.store.rdb.payloads import with_footer
from comity.store.types.data_type import replacing
from comity.store.types.registry import type_of
from comity.store.values.field_ttl import has_expired

COMPARED_KEYS = 200
"""The number of keys whose live values are fetched together."""

Item = TypeVar("Item")


class Difference(NamedTuple):
    """A key that differs between the image and the cluster."""

    key: bytes
    wanted: Cell | None
    """The key's record in the image, or None if the key has to be deleted."""
    is_later_write: bool
    """Whether the cluster has a value that a restore would destroy."""


def _batches(items: Iterable[Item]) -> Iterator[list[Item]]:
    rest = iter(items)
    while batch := list(islice(rest, COMPARED_KEYS)):
        yield batch


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


@dataclass(frozen=True, slots=True)
class Comparison:
    """Some keyspaces of one database, in an image and in the cluster to which `client` is connected."""

    image: Image
    keyspaces: Collection[str]
    client: Any
    prefix: bytes
    """The text with which all their keys begin."""
    owns: Callable[[bytes], str | None]
    """Returns the one of `keyspaces` that a live key belongs to, or None if it must be left alone."""

    def differences(self) -> Iterator[Difference]:
        """Yield the keys that differ. A key whose expiry time has passed counts as absent from the image."""
        pattern = re.sub(rb"([*?\[\\])", rb"\\\1", self.prefix) + b"*" if self.prefix else None
        for key in self.client.scan_iter(pattern, 5000):
            if (keyspace := self.owns(key)) is not None and not self._is_in_image(keyspace, key):
                yield Difference(key, None, is_later_write=True)
        cells = chain.from_iterable(map(self.image.cells, self.keyspaces))
        for batch in _batches((key, cell) for _, key, cell in cells if _is_alive(cell)):
            exists = self._ask([(b"EXISTS", key) for key, _ in batch], may_fail=False)
            present = [each for each, found in zip(batch, exists, strict=True) if found]
            reads = [(b"GET" if isinstance(cell[0], bytes) else b"DUMP", key) for key, cell in present]
            replies = self._ask([*reads, *((b"PEXPIRETIME", key) for key, _ in present)], may_fail=True)
            for (key, cell), value, expires_ms in zip(
                present, replies, replies[len(present) :], strict=False
            ):
                if _is_alive(cell) and not _is_equal(cell, value, expires_ms):
                    yield Difference(key, cell, is_later_write=value is not None)
            for (key, cell), found in zip(batch, exists, strict=True):
                if not found and _is_alive(cell):
                    yield Difference(key, cell, is_later_write=False)

    def _is_in_image(self, keyspace: str, key: bytes) -> bool:
        machine = self.image.machines.get(self.image.shard_maps[keyspace].group_of(key))
        if machine is None:
            return False
        context = machine.context
        if context.hot_bytes + context.rows.hot_bytes > context.cache_bytes:
            context.rotate()
        return (cell := context.cell(key)) is not None and _is_alive(cell)

    def _ask(self, commands: list[tuple[bytes, bytes]], may_fail: bool) -> list[Any]:
        """Return the replies to reads. With `may_fail`, that may be the error of a key that has another type,
        or that cannot be dumped.
        """
        with self.client.pipeline(transaction=False) as pipe:
            for command in commands:
                pipe.execute_command(*command)
            replies: list[Any] = pipe.execute(raise_on_error=False)
        for reply in replies:
            is_error = isinstance(reply, redis.RedisError)
            if is_error and not (may_fail and reply_code(reply) in ("ERR", "WRONGTYPE")):
                raise reply
        return replies

    def apply(self, differences: Iterable[Difference]) -> Iterator[Difference]:
        """Write the image's side of each difference, and yield those that are written. The last ones are
        complete only when the iterator ends.
        """
        size = 0
        with self.client.pipeline(transaction=False) as pipe:
            for each in differences:
                key, cell = each.key, each.wanted
                for args in (
                    [(b"DEL", key)]
                    if cell is None
                    else replacing(key, cell[2], type_of(cell[0]).rebuild(key, cell[0]))
                ):
                    pipe.execute_command(*args)
                    size += sum(map(len, args))
                    if len(pipe) >= BATCH_COMMANDS or size >= BATCH_BYTES:
                        pipe.execute()
                        size = 0
                yield each
            pipe.execute()


def _is_alive(cell: Cell) -> bool:
    return not has_expired(cell, _now_ms())


def _is_equal(cell: Cell, live_value: object, live_expires_ms: object) -> bool:
    """Compare a record with the replies to GET or DUMP, and to PEXPIRETIME."""
    if not isinstance(live_value, bytes) or live_expires_ms != (cell[2] or -1):
        return False
    if isinstance(cell[0], bytes):
        return cell[0] == live_value
    now_ms = _now_ms()
    try:
        dump = with_footer(b"".join(type_of(cell[0]).to_rdb(cell[0], now_ms, FLAVOR)))
        return dump == live_value or canonical_value(dump, now_ms) == canonical_value(live_value, now_ms)
    except (CommandError, FormatError):
        return False
