"""Makes the selected keys of a destination's database equal to the local copy, in bounded memory."""

from __future__ import annotations

from collections.abc import Iterator

from comity.ops.follow.sender import Sender, is_alive, small_payload
from comity.ops.follow.source import Source, Stored
from comity.ops.importer.target import Target
from comity.store.errors import CommandError

COMPARED_KEYS, COMPARED_BYTES = 500, 1 << 20
"""Values are compared with the destination's once there are this many, or they have this many bytes."""


def reconcile(source: Source, target: Target, sender: Sender, database: int) -> Iterator[int]:
    """Delete what the copy lacks and write what differs. Yield how many more keys of the copy are done."""
    sender.forget(database)
    has_keys = False
    for keys in target.keys(database):
        for key in keys:
            if source.find(database, key) is None:
                sender.replace(database, key, None)
            else:
                has_keys = True
    batch: list[tuple[bytes, Stored, bytes]] = []
    size = 0
    for key, stored in source.keys(database) if database in source.databases() else ():
        if not target.wants(database, key):
            continue
        if has_keys and (dump := _comparable(key, stored)):
            batch.append((key, stored, dump))
            size += len(key) + len(dump)
        else:
            sender.replace(database, key, stored)
        if len(batch) >= COMPARED_KEYS or size >= COMPARED_BYTES:
            _replace_different(target, sender, database, batch)
            batch, size = [], 0
        yield 1
    _replace_different(target, sender, database, batch)


def _comparable(key: bytes, stored: Stored) -> bytes:
    """Return the DUMP payload of a value that is worth comparing, or b"". A large one is just written."""
    if stored.rejection or not is_alive(stored):
        return b""
    try:
        return small_payload(key, stored)
    except CommandError:
        return b""


def _replace_different(
    target: Target, sender: Sender, database: int, batch: list[tuple[bytes, Stored, bytes]]
) -> None:
    if not batch:
        return
    held = target.holds(database, [(key, stored.cell[2], dump) for key, stored, dump in batch])
    for (key, stored, _), is_held in zip(batch, held, strict=True):
        if not is_held:
            sender.replace(database, key, stored)
