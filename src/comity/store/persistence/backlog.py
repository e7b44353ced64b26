"""The stored form of a backlog: blocks of log entries in the order of their last index, and a summary.

They lie beside a group's meta record, so that no snapshot or digest includes them. A block counts only once
the summary covers it. Releases that write no summary delete the whole key range when they open the group.

A backlog in WAL segments stores only its runs. They take the place of block 0, so that a release that does
not know them deletes them.
"""

from collections.abc import Iterable, Iterator
from itertools import groupby
from struct import Struct

import msgspec

from comity.store.engines import Engine, layout
from comity.units import MIB

PART_BYTES = MIB
"""A block is stored in parts of this size, because the engine copies each record several times."""

_KEY_SUFFIX = Struct(">QQI")
"""The end of a block's keys: the index and term of the entry before the block, and the part's offset."""


def _block_prefix(group: int, last: int) -> bytes:
    return layout.backlog_range(group)[0] + b"\0" + last.to_bytes(8, "big")


def _summary_key(group: int) -> bytes:
    return layout.backlog_range(group)[0] + b"\1"


def has_records(engine: Engine, group: int) -> bool:
    """Return whether anything is stored, even if no summary covers it."""
    return next(iter(engine.scan(*layout.backlog_range(group))), None) is not None


def read_summary(engine: Engine, group: int) -> bytes | None:
    """Return the summary of the last complete `write_change`."""
    return engine.get(_summary_key(group))


def read_runs(engine: Engine, group: int) -> bytes | None:
    """Return what `write_runs` has stored."""
    return engine.get(_block_prefix(group, 0))


def write_runs(engine: Engine, group: int, summary: bytes) -> None:
    """Store the summary of a backlog in WAL segments."""
    engine.write([(_block_prefix(group, 0), summary)])


def write_change(
    engine: Engine,
    group: int,
    added: Iterable[tuple[int, int, int, object]],
    deleted: range,
    summary: bytes | None,
) -> None:
    """Store each (last, base, base term, entries). Then, in one atomic write, replace the summary and delete
    the blocks whose last index is in `deleted`.
    """
    for last, base, base_term, entries in added:
        data = msgspec.msgpack.encode(entries)
        for offset in range(0, len(data), PART_BYTES):
            key = _block_prefix(group, last) + _KEY_SUFFIX.pack(base, base_term, offset)
            engine.write([(key, data[offset : offset + PART_BYTES])])
    ranges = [(_block_prefix(group, deleted.start), _block_prefix(group, deleted.stop))] if deleted else []
    engine.write([(_summary_key(group), summary)], ranges)


def read_blocks(engine: Engine, group: int, after: int, max_bytes: int) -> Iterator[tuple[int, int, bytes]]:
    """Yield (base, base term, encoded entries) for about `max_bytes` of the blocks that end after `after`."""
    records = engine.scan_once(_block_prefix(group, after + 1), _summary_key(group))
    blocks = groupby(records, lambda record: _KEY_SUFFIX.unpack(record[0][-_KEY_SUFFIX.size :])[:2])
    for (base, base_term), parts in blocks:
        data = b"".join(part for _, part in parts)
        yield base, base_term, data
        if (max_bytes := max_bytes - len(data)) <= 0:
            return
