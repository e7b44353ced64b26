"""Restores one keyspace of a backup into a live cluster under a new name or as another database, using
ordinary client commands.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

import msgspec

from comity.backup.errors import BackupError
from comity.backup.image import Image
from comity.formats.keyspace_names import key_prefix
from comity.placement import HASH as SLOTS
from comity.placement import WHOLE
from comity.store.commands.migration import IMPORT_PART, as_element_commands, split_into_parts
from comity.store.engines.layout import Cell
from comity.store.machine.state_machine import StateMachine
from comity.store.types.elements import HASH_BYTES
from comity.store.values.value import HASH, LIST, STREAM

MAX_STRING_BYTES = 15 << 20
"""Longer strings are restored in pieces, because a request is limited to 16 MB."""


def definition_of(image: Image, keyspace: str) -> list[str]:
    """Return the KEYSPACE CREATE arguments that reproduce a keyspace's replication mode, consistency level,
    options and partitioning. Its replica count, placement and range boundaries are not included.
    """
    shards, args = image.shard_maps[keyspace], []
    for group in image.catalogue.groups_of(keyspace)[:1]:
        args += ["REPLICATION", group.replication, "CONSISTENCY", group.level]
        args += [
            word for name, value in group.options.items() for word in ("OPTION", name, str(value).lower())
        ]
    if shards.partition != WHOLE:
        args += ["PARTITION", shards.partition]
    return [*args, "SHARDS", str(len(shards.groups))] if shards.partition == SLOTS else args


def source_keyspaces(image: Image, keyspace: str) -> list[str]:
    """Return the keyspace's name and, for that of database 0, those of keyspaces that were dropped with KEEP.

    The keys of such a keyspace belong to database 0.
    """
    return [keyspace, *(image.catalogue.dropped_with_keys if keyspace == image.unprefixed_keyspace else ())]


def restore_commands(image: Image, keyspace: str, name: str) -> Iterator[list[list[bytes]]]:
    """Yield, for each key, the commands that recreate it in keyspace `name`. Raises `BackupError`.

    With an empty `name`, the keys keep their names, as they do when they are restored as a database.
    """
    old = len(key_prefix(keyspace))
    for machine, key, cell in chain.from_iterable(map(image.cells, source_keyspaces(image, keyspace))):
        yield list(_commands(machine, key, b"%b:%b" % (name.encode(), key[old:]) if name else key, cell))


def _commands(machine: StateMachine, old: bytes, key: bytes, cell: Cell) -> Iterator[list[bytes]]:
    """Yield the commands that recreate the stored record `cell` of the key `old` under the name `key`."""
    value, _, expires_ms = cell
    if value.__class__ is bytes and len(value) <= MAX_STRING_BYTES:
        yield [b"SET", key, value, *((b"PXAT", b"%d" % expires_ms) if expires_ms else ())]
        return
    if value.__class__ is bytes:
        yield from (
            [b"APPEND", key, value[at : at + MAX_STRING_BYTES]]
            for at in range(0, len(value), MAX_STRING_BYTES)
        )
    elif value.kind is STREAM:
        (dump,) = machine.read([[b"DUMP", old]], 2)
        if dump[:1] != b"$":
            raise BackupError(
                f"the stream {old!r} is too large for --as; restore to a new cluster with --data"
            )
        yield [b"RESTORE", key, b"0", dump.partition(b"\r\n")[2][:-2]]
    elif value.kind is LIST:
        yield from ([b"RPUSH", key, *values] for _, values in value.trees[0].spans() if values)
    else:
        for part in split_into_parts(value):
            part.trees = [each for each in part.trees if not each[0]]
            yield from as_element_commands([IMPORT_PART, key, b"0", msgspec.msgpack.encode(part)])
        for places, times in value.trees[1].spans() if value.kind is HASH and value.trees[1:] else ():
            for place, at_ms in zip(places, times, strict=True):
                yield [b"HPEXPIREAT", key, b"%d" % at_ms, b"FIELDS", b"1", place[HASH_BYTES:]]
    if expires_ms:
        yield [b"PEXPIREAT", key, b"%d" % expires_ms]
