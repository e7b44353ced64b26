"""Restores one keyspace of a backup into a live cluster under a new name or as another database, using
ordinary client commands.
"""

from collections.abc import Iterator
from itertools import chain

from comity.backup.image import Image
from comity.formats.keyspace_names import key_prefix
from comity.keyspaces import indexes, spared
from comity.keyspaces.feeds import named_keyspaces
from comity.placement import HASH as SLOTS
from comity.placement import WHOLE
from comity.store.engines.layout import Cell
from comity.store.search.definitions import Definition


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


def mark_in(image: Image, keyspace: str) -> str:
    """Return the mark with which flushes have spared a keyspace."""
    if keyspace in image.stores:
        return spared.RESERVED
    is_byzantine = any(
        each.name == keyspace and each.replication == "byzantine" for each in image.groups.values()
    )
    return spared.ALL if is_byzantine else spared.mark_of(image.catalogue, keyspace)


def source_keyspaces(image: Image, keyspace: str) -> list[str]:
    """Return the keyspace's name and, for that of database 0, those of keyspaces that were dropped with KEEP.

    The keys of such a keyspace belong to database 0.
    """
    return [keyspace, *(image.catalogue.dropped_with_keys if keyspace == image.unprefixed_keyspace else ())]


def restored_cells(image: Image, keyspace: str, name: str) -> Iterator[tuple[bytes, Cell]]:
    """Yield each key's name in keyspace `name`, and its record. Raises `BackupError`.

    With an empty `name`, the keys keep their names, as they do when they are restored as a database.
    """
    old, new = _prefixes(keyspace, name)
    for _, key, cell in chain.from_iterable(map(image.cells, source_keyspaces(image, keyspace))):
        yield new + key[len(old) :], cell


def restored_siblings(image: Image, keyspace: str, name: str) -> dict[bytes, list[bytes]]:
    """Return the `Image.siblings` that belong to the `restored_cells`."""
    old, new = _prefixes(keyspace, name)
    return {
        new + key[len(old) :]: values
        for source in source_keyspaces(image, keyspace)
        for key, values in image.siblings_of(source).items()
    }


def _prefixes(keyspace: str, name: str) -> tuple[bytes, bytes]:
    """Return the prefix that a restored key loses, and the one that it gets."""
    return (key_prefix(keyspace), name.encode() + b":") if name else (b"", b"")


def covering_indexes(image: Image, keyspace: str) -> list[Definition]:
    """Return the search indexes that can cover keys of a keyspace."""
    named, sources = named_keyspaces(image.catalogue), source_keyspaces(image, keyspace)
    named.update(filter(key_prefix, image.shard_maps))
    return [
        definition
        for definition, reached in indexes.keyspaces_reached(image.catalogue, named)
        if not reached.keys().isdisjoint(sources)
    ]
