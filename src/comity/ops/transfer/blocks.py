"""Joins small values into blocks: commands that each replace many keys of one shard.

The shard map only saves work. A block whose keys have moved apart runs as a transaction, or is rejected, and
the keys of a rejected block are written one by one. That also finds out which of them cannot be written.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any

from comity.ops.transfer.connection import Command, is_error
from comity.ops.transfer.target_links import TargetLinks
from comity.ops.transfer.writer import Write
from comity.placement import Shards
from comity.store.commands.dumps import MAX_BLOCK_DUMP_BYTES, RESTORE_BLOCK, block_command, by_form
from comity.store.rdb.runs import SmallValue

BLOCK_KEYS = 1000
MIN_BATCH_BLOCKS = 4
"""A batch has room for a block for each shard, and for at least this many."""
ROUTES_MAX_AGE_S = 1.0
REJECTED_PAUSE_S = 5.0
"""For how long a command is not used after the destination has rejected it."""


class BlockPacker:
    """The `Packer` of one database of a comity cluster."""

    def __init__(
        self,
        links: TargetLinks,
        database: int,
        alone: Callable[[SmallValue], Write],
        written: Callable[[Sequence[SmallValue]], None],
    ) -> None:
        """`alone` returns the write of a value outside a block. `written` gets the values of each block."""
        self._links, self.database, self._alone, self._written = links, database, alone, written
        self._shards: dict[bytes, Shards | None] = {}
        """The shard map of each keyspace, or None if it has no log or hides its map."""
        self._read_at_s = float("-inf")
        self._paused_until_s: dict[bytes, float] = {}
        self.batch_keys = BLOCK_KEYS

    def writes(self, values: list[SmallValue]) -> Iterator[Write]:
        """See `Packer`."""
        for in_shard in self._by_shard(values) if len(values) > 1 else [values]:
            for alike in by_form(in_shard):
                for start in range(0, len(alike), BLOCK_KEYS):
                    yield from self._block(alike[start : start + BLOCK_KEYS])

    def _block(self, values: list[SmallValue]) -> list[Write]:
        """Return the writes of values that have one shard and one form."""
        command: Command
        if len(values) == 1:
            return [self._alone(*values)]
        if values[0][3] and sum([len(each[2]) for each in values]) > MAX_BLOCK_DUMP_BYTES:
            return self._block(values[::2]) + self._block(values[1::2])
        if self._may_use(RESTORE_BLOCK):
            command = block_command(values)
        elif not self._may_use(b"MSET"):
            return list(map(self._alone, values))
        elif others := [self._alone(each) for each in values if each[1] or each[3]]:
            plain = [each for each in values if not (each[1] or each[3])]
            return others + self._block(plain) if plain else others
        else:
            command = b"MSET", *chain.from_iterable(each[::2] for each in values)
        instead = partial(self._without, command[0], values)
        return [Write(values[0][0], [command], lambda _: self._written(values), instead=instead)]

    def _may_use(self, name: bytes) -> bool:
        return time.monotonic() >= self._paused_until_s.get(name, 0)

    def _without(self, name: bytes, values: list[SmallValue]) -> list[Write]:
        self._paused_until_s[name] = time.monotonic() + REJECTED_PAUSE_S
        return list(map(self._alone, values))

    def _by_shard(self, values: list[SmallValue]) -> Iterator[list[SmallValue]]:
        """Yield the values of each shard, and by itself each value whose shard is unknown."""
        if time.monotonic() >= self._read_at_s + ROUTES_MAX_AGE_S:
            self._read_routes()
        for name, some in self._by_keyspace(values).items():
            if (shards := self._shards.get(name)) is None:
                yield from ([each] for each in some)
            elif len(shards.groups) == 1:
                yield some
            else:
                yield from _grouped(shards.groups_of([each[0] for each in some]), some).values()

    def _by_keyspace(self, values: list[SmallValue]) -> dict[bytes, list[SmallValue]]:
        if len(self._shards) <= 1:
            return {b"default": values}
        parts = (each[0].partition(b":") for each in values)
        names = [name if colon and name in self._shards else b"default" for name, colon, _ in parts]
        return _grouped(names, values)

    def _read_routes(self) -> None:
        reply = self._links.call(self.database, (b"COMITY.ROUTES",))
        self._shards, self._read_at_s = {}, time.monotonic()
        for name, _, partition, has_log, rows, *_ in () if is_error(reply) else reply[1]:
            starts, groups = tuple(row[0] for row in rows), tuple(row[1] for row in rows)
            self._shards[name] = Shards(partition.decode(), starts, groups) if has_log else None
        blocks = max([MIN_BATCH_BLOCKS, *(len(each.groups) for each in self._shards.values() if each)])
        self.batch_keys = BLOCK_KEYS * (blocks if self._shards and self._may_use(RESTORE_BLOCK) else 1)


def _grouped(labels: Sequence[Any], values: list[SmallValue]) -> dict[Any, list[SmallValue]]:
    found = defaultdict(list)
    for label, value in zip(labels, values, strict=True):
        found[label].append(value)
    return found
