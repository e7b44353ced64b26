"""Search indexes in the catalogue, and the keyspaces and groups whose keys each of them can cover.

`Catalogue.indexes` lists them under the keyspace that stores their database, which is called their home here.
So SWAPDB exchanges them along with the keys. Those of `default` also cover the named keyspaces.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterator, Mapping

from msgspec.structs import replace

from comity.formats.keyspace_names import key_prefix
from comity.keyspaces import databases
from comity.keyspaces.catalogue import DEFAULT, Catalogue, DesiredState, GroupSpec, KeyspaceError, encode
from comity.keyspaces.feeds import named_keyspaces, shards_of
from comity.keyspaces.options import AnyProtocol, is_chartered, is_log_replicated
from comity.store.state.index_definition import Definition

MAX_INDEXES = 64
MAX_TOTAL_BYTES = 1 << 20
"""The limit on the size of all definitions. They are part of the catalogue, which is written as a whole."""

UNKNOWN_INDEX = "Unknown index name"
DUPLICATE_INDEX = "Index already exists"
"""Client libraries look for these two texts."""


def all_indexes(catalogue: Catalogue) -> Iterator[tuple[str, Definition]]:
    """Yield each index with its home."""
    for home, definitions in (catalogue.indexes or {}).items():
        for definition in definitions:
            yield home, definition


def indexes_of(catalogue: Catalogue, database: int) -> tuple[Definition, ...]:
    """Return the indexes of a database, oldest first."""
    return (catalogue.indexes or {}).get(databases.keyspace_of(catalogue, database), ())


def find(catalogue: Catalogue, database: int, name: bytes) -> Definition | None:
    """Return the index of a database that has this name, or None."""
    return next((each for each in indexes_of(catalogue, database) if each.name == name), None)


# -- edits


def with_index(catalogue: Catalogue, database: int, definition: Definition) -> Catalogue:
    """Number an index and add it to a database. Raises `KeyspaceError`."""
    if find(catalogue, database, definition.name) is not None:
        raise KeyspaceError(DUPLICATE_INDEX)
    if not databases.exists(catalogue, database):
        raise KeyspaceError(f"database {database} has just been dropped: nothing was done; try again")
    if sum(1 for _ in all_indexes(catalogue)) >= MAX_INDEXES:
        raise KeyspaceError(f"the cluster has reached the limit of {MAX_INDEXES} indexes; drop one first")
    own = (*indexes_of(catalogue, database), replace(definition, number=catalogue.version + 1))
    indexes = {**(catalogue.indexes or {}), databases.keyspace_of(catalogue, database): own}
    if len(encode(indexes)) > MAX_TOTAL_BYTES:
        raise KeyspaceError(f"the definitions of all indexes may have {MAX_TOTAL_BYTES:,} bytes in total")
    return replace(catalogue, indexes=indexes)


def without_indexes(catalogue: Catalogue, numbers: Collection[int]) -> Catalogue:
    """Remove the indexes with these numbers. Return the same catalogue if it has none of them."""
    before = catalogue.indexes or {}
    kept = {home: tuple(each for each in own if each.number not in numbers) for home, own in before.items()}
    if kept == before:
        return catalogue
    return replace(catalogue, indexes={home: own for home, own in kept.items() if own})


# -- what an index covers


def keyspaces_reached(home: str, definition: Definition, named: Collection[str]) -> dict[str, list[bytes]]:
    """Return the keyspaces that can have keys of an index, each with the prefixes of those keys. `named` are
    the keyspaces that take their keys out of `default`.
    """
    names = {key_prefix(name): name for name in named} if home == DEFAULT else {}
    starts = sorted(names)
    reached: dict[str, list[bytes]] = {}
    for prefix in definition.prefixes:
        word, colon, _ = prefix.partition(b":")
        reached.setdefault(names.get(word + colon, home), []).append(prefix)
        at = bisect_left(starts, prefix)
        while not colon and at < len(starts) and starts[at].startswith(prefix):
            reached.setdefault(names[starts[at]], []).append(starts[at])
            at += 1
    return reached


def _keyspaces_ever_reached(
    catalogue: Catalogue, home: str, definition: Definition
) -> dict[str, list[bytes]]:
    """Return `keyspaces_reached` before, during and after the pending creations and drops together."""
    changes = [
        *catalogue.desired.items(),
        *((name, move.desired) for name, move in catalogue.migrations.items()),
    ]
    existing = named_keyspaces(catalogue)
    most = existing.union(name for name, change in changes if key_prefix(name) and not change.drop)
    fewest = existing.difference(name for name, change in changes if change.drop and not change.keep_keys)
    return keyspaces_reached(home, definition, most) | keyspaces_reached(home, definition, fewest)


def indexes_by_group(catalogue: Catalogue) -> dict[int, list[Definition]]:
    """Return the indexes of each group that can have a key of one. The targets of a migration count already,
    so that they index the keys as they arrive.
    """
    found: dict[int, list[Definition]] = {}
    for home, definition in all_indexes(catalogue):
        numbers: set[int] = set()
        for name, prefixes in _keyspaces_ever_reached(catalogue, home, definition).items():
            move = catalogue.migrations.get(name)
            now = shards_of(catalogue, name) if name == DEFAULT else catalogue.shard_maps().get(name)
            for shards in filter(None, (now, move.after if move else None)):
                numbers.update(*map(shards.groups_of_prefix, prefixes))
        for number in sorted(numbers):
            found.setdefault(number, []).append(definition)
    return found


def emptied_indexes(catalogue: Catalogue, flushed: Collection[str], named: Collection[str]) -> set[int]:
    """Return the numbers of the indexes that a flush of these keyspaces drops. One that also covers another
    keyspace stays, since its documents there do.
    """
    return {
        definition.number
        for home, definition in all_indexes(catalogue)
        if all(name in flushed for name in keyspaces_reached(home, definition, named))
    }


# -- validation


def can_be_indexed(protocol: AnyProtocol) -> bool:
    """Return whether the groups of a replication mode can have indexes."""
    return is_log_replicated(protocol) and not is_chartered(protocol)


def unsupported_mode_text(definition: Definition, keyspace: str, mode: str) -> str:
    """Return the error text for an index that covers a keyspace which cannot be indexed."""
    name = definition.name[:128].decode(errors="backslashreplace")
    return (
        f"search is not supported in keyspace {keyspace!r} ({mode}): the prefixes of index {name!r} would "
        "reach its keys, which needs raft, chain or primary-backup"
    )


def check_indexes(before: Catalogue, after: Catalogue, protocols: Mapping[str, AnyProtocol]) -> None:
    """Raise `KeyspaceError` if an update lets an index cover a keyspace that cannot have one, now or after a
    migration. An objection that this node already had to `before` does not block the update.
    """
    if objections := _objections(after, protocols):
        for text in sorted(objections - _objections(before, protocols)):
            raise KeyspaceError(text)


def _objections(catalogue: Catalogue, protocols: Mapping[str, AnyProtocol]) -> set[str]:
    found: set[str] = set()
    if not catalogue.indexes:
        return found
    groups = {group.number: group for group in catalogue.keyspaces.values()}
    for home, definition in all_indexes(catalogue):
        for name in _keyspaces_ever_reached(catalogue, home, definition):
            move = catalogue.migrations.get(name)
            changes = filter(None, (catalogue.desired.get(name), move.desired if move else None))
            modes: list[GroupSpec | DesiredState] = [change for change in changes if not change.drop]
            if (shards := catalogue.shard_maps().get(name)) and shards.groups[0] in groups:
                modes.append(groups[shards.groups[0]])
            for mode in {each.replication for each in modes}:
                if mode not in protocols or not can_be_indexed(protocols[mode]):
                    found.add(unsupported_mode_text(definition, name, mode))
    return found
