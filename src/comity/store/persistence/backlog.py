"""The stored form of a backlog: blocks of log entries, each under the index that precedes its first entry.

They lie beside a group's meta record, so that no snapshot or digest includes them. They are deleted when the
group is opened. `owner` keeps several backlogs of one group apart.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from comity.store.engines import Engine, layout


def _key(group: int, owner: int, base: int) -> bytes:
    return layout.backlog_range(group)[0] + bytes((owner,)) + base.to_bytes(8, "big")


def write_blocks(engine: Engine, group: int, blocks: Iterable[tuple[int, object]], owner: int = 0) -> None:
    """Store each (base, entries) as msgpack, one at a time so that no second copy of them all is needed."""
    for base, entries in blocks:
        engine.write([(_key(group, owner, base), msgspec.msgpack.encode(entries))])


def read_blocks(engine: Engine, group: int, bases: Iterable[int], owner: int = 0) -> list[bytes | None]:
    """Return the encoded entries of each block, or None for a missing block."""
    return engine.get_many([_key(group, owner, base) for base in bases])


def delete_blocks(engine: Engine, group: int, bases: range, owner: int = 0) -> None:
    """Delete the blocks whose bases are in a range."""
    if bases:
        engine.write((), [(_key(group, owner, bases.start), _key(group, owner, bases.stop))])
