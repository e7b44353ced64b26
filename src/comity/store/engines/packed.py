"""Temporary storage for snapshots that are changed a little, and then read once in order.

Sorted records of keys and expiry times are packed into blocks, so that storage and encryption are paid per
block. Later changes are stored one by one, and hide the packed records. A lookup has to decode a whole block.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from itertools import accumulate, chain, groupby
from operator import add, itemgetter, lt
from typing import NoReturn

import msgspec

from comity.store.engines import Engine, layout

BLOCK_BYTES = 8 << 10
"""The size limit of a block, unless it has only one record."""
PACKED_FAMILIES = (layout.FAMILY_CELLS, layout.FAMILY_EXPIRY)
"""The families with a record for each key. A range deletion may end inside one, but never begins there."""
DELETED = b"\xff"
"""The change that hides a packed record. No record of those families has this value."""

Record = tuple[bytes, bytes]
Put = tuple[bytes, bytes | None]

_FAMILY_BYTES = layout.PREFIX_BYTES + 1
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[list[bytes], list[bytes]]).decode


class PackedEngine:
    """An `Engine` for one thread, on two empty engines. It has no views, and does not survive a crash.

    `blocks` stores each block under the key of its last record, and `changes` stores everything else.
    """

    def __init__(self, blocks: Engine, changes: Engine) -> None:
        self._blocks, self._changes = blocks, changes
        self._last_packed: dict[bytes, bytes] = {}
        """The highest packed key, by family prefix."""
        self._changed: set[bytes] = set()
        """The prefixes of the families that have records in `changes`, and so get no further blocks."""

    def get(self, key: bytes) -> bytes | None:
        value = self._changes.get(key)
        if key[:_FAMILY_BYTES] not in self._last_packed:
            return value
        if value is None:
            return next(chain.from_iterable(self._packed(key, key + b"\0")), (key, None))[1]
        return None if value == DELETED else value

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return list(map(self.get, keys))

    def write(self, puts: Iterable[Put], clear: Sequence[Record] = ()) -> None:
        for start, end in clear:
            self._blocks.write(self._block_cut_at(end), [(start, end)])
        self._changes.write(self._unpacked(puts), clear)

    def _block_cut_at(self, end: bytes) -> list[Record]:
        """Return the block in which a deleted range ends, if any, without its records before `end`."""
        family = end[:_FAMILY_BYTES]
        if end != family and family in self._last_packed:
            for last, block in self._blocks.scan(end, layout.prefix_end(family)):
                keys, values = _decode(block)
                first = bisect_left(keys, end)
                return [(last, _encode((keys[first:], values[first:])))]
        return []

    def _unpacked(self, puts: Iterable[Put]) -> Iterator[Put]:
        """Pack what can be packed, and yield the other writes."""
        for family, run in groupby(puts, lambda put: put[0][:_FAMILY_BYTES]):
            rest: Iterable[Put] = run
            if family[-1] in PACKED_FAMILIES and family not in self._changed:
                if self._pack(family, rest := list(rest)):
                    continue
                self._changed.add(family)
            deleted = DELETED if family in self._last_packed else None
            for key, value in rest:
                yield key, deleted if value is None else value

    def _pack(self, family: bytes, puts: list[Put]) -> bool:
        """Store records as blocks, or return False unless they follow the family's packed ones in order."""
        keys, values = [key for key, _ in puts], [value for _, value in puts if value is not None]
        if len(values) < len(keys) or not all(map(lt, [self._last_packed.get(family, b""), *keys], keys)):
            return False
        offsets = list(accumulate(map(add, map(len, keys), map(len, values)), initial=0))
        blocks, start = [], 0
        while start < len(keys):
            stop = max(start + 1, bisect_right(offsets, offsets[start] + BLOCK_BYTES) - 1)
            blocks.append((keys[stop - 1], _encode((keys[start:stop], values[start:stop]))))
            start = stop
        self._blocks.write(blocks)
        self._last_packed[family] = keys[-1]
        return True

    def scan(self, start: bytes, end: bytes) -> Iterator[Record]:
        packed, changes = chain.from_iterable(self._packed(start, end)), self._changes.scan(start, end)
        first = next(changes, None)
        return packed if first is None else self._merged(chain([first], changes), packed)

    def _packed(self, start: bytes, end: bytes) -> Iterator[Iterator[Record]]:
        """Yield each block's records in the range [start, end)."""
        family = end[:_FAMILY_BYTES]
        stop = layout.prefix_end(family) if end != family and family in self._last_packed else end
        for last, block in self._blocks.scan(start, stop):
            keys, values = _decode(block)
            within = slice(bisect_left(keys, start), bisect_left(keys, end))
            yield zip(keys[within], values[within], strict=True)
            if last >= end:
                return

    def _merged(self, changes: Iterator[Record], packed: Iterator[Record]) -> Iterator[Record]:
        previous = None
        for key, value in merge(changes, packed, key=itemgetter(0)):  # It is stable, so a change comes first.
            if key != previous and not (value == DELETED and key[:_FAMILY_BYTES] in self._last_packed):
                yield key, value
            previous = key

    def sync(self) -> None:
        self._blocks.sync()
        self._changes.sync()

    def recover(self) -> None:
        self._blocks.recover()
        self._changes.recover()

    def scan_bounded(self, start: bytes, end: bytes, fills_cache: bool) -> Iterator[Record]:
        return self.scan(start, end)

    def scan_once(self, start: bytes, end: bytes) -> Iterator[Record]:
        return self.scan(start, end)

    def view(self) -> NoReturn:
        raise NotImplementedError

    def checkpoint(self, path: str) -> NoReturn:
        raise NotImplementedError

    def close(self) -> None:
        self._blocks.close()
        self._changes.close()
