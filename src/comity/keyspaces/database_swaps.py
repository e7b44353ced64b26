"""SWAPDB in the catalogue. It exchanges the keyspaces of two databases, and moves no keys.

A swap takes two catalogue updates, like the last stages of a migration:

1. `begin`: nodes that know of the swap hold all commands for the two databases. The controller then freezes
   each of their groups, whose log from then on rejects commands that were routed by an older catalogue.
   It copies the client sessions of each database to the other, so that retries are still recognized.
2. `finish`: once all groups are frozen, no node can use the old mapping, and the new one takes effect. If a
   group does not respond, the swap is cancelled instead.
"""

from msgspec.structs import replace

from comity.formats.keyspace_names import database_keyspace, is_database_keyspace
from comity.keyspaces import databases
from comity.keyspaces.catalogue import DEFAULT, Catalogue, DatabaseSwap, KeyspaceError

MAX_OUTCOMES = 32
"""The number of finished swaps whose outcomes the catalogue keeps, for the nodes that requested them."""

NAMED_KEYSPACES_EXIST = (
    "database 0 cannot be swapped while named keyspaces exist, because they stay in database 0 and would "
    "hide the other database's keys with their prefixes"
)


def group_numbers(catalogue: Catalogue, database: int) -> tuple[int, ...]:
    """Return the groups that store a database."""
    name = databases.keyspace_of(catalogue, database)
    shards = catalogue.shard_maps().get(name)
    return shards.groups if shards is not None else (0,) if name == DEFAULT else ()


def begin(catalogue: Catalogue, request: str, first: int, second: int) -> Catalogue:
    """Start to swap two existing databases. No other swap may be running. Raises `KeyspaceError`."""
    names = {*catalogue.shard_maps(), *catalogue.desired, *catalogue.migrations} - {DEFAULT}
    if 0 in (first, second) and not all(map(is_database_keyspace, names)):
        raise KeyspaceError(NAMED_KEYSPACES_EXIST)
    groups = (*group_numbers(catalogue, first), *group_numbers(catalogue, second))
    return _with_next_epoch(replace(catalogue, swap=DatabaseSwap(request, first, second, groups)))


def finish(catalogue: Catalogue, *, succeeded: bool) -> Catalogue:
    """End the running swap, and exchange the two keyspaces if it has `succeeded`."""
    swap = catalogue.swap
    assert swap is not None
    names = dict(catalogue.databases)
    if succeeded:
        names[swap.first] = databases.keyspace_of(catalogue, swap.second)
        names[swap.second] = databases.keyspace_of(catalogue, swap.first)
    return replace(
        _with_next_epoch(catalogue),
        swap=None,
        swap_outcomes=(*catalogue.swap_outcomes, (swap.request, succeeded))[-MAX_OUTCOMES:],
        databases={number: name for number, name in names.items() if name != database_keyspace(number)},
    )


def _with_next_epoch(catalogue: Catalogue) -> Catalogue:
    """Give the two databases of the running swap a new swap epoch."""
    swap, epoch = catalogue.swap, max(catalogue.swap_epochs.values(), default=0) + 1
    assert swap is not None
    return replace(catalogue, swap_epochs={**catalogue.swap_epochs, swap.first: epoch, swap.second: epoch})


def held_databases(catalogue: Catalogue) -> tuple[int, ...]:
    """Return the databases whose commands wait for the running swap."""
    return () if catalogue.swap is None else (catalogue.swap.first, catalogue.swap.second)


def changed_databases(before: Catalogue, now: Catalogue) -> list[int]:
    """Return the databases in which a swap has begun or ended between two catalogues."""
    return [number for number, epoch in now.swap_epochs.items() if before.swap_epochs.get(number) != epoch]
