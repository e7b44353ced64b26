"""Numbered databases in the catalogue: which keyspace stores which database.

Database 0 consists of `default` and the named keyspaces. Every other database is one keyspace, which is
created on the first write. `Catalogue.databases` records only the assignments that SWAPDB has changed.
"""

from collections.abc import Sequence

from comity.formats.keyspace_names import database_keyspace, is_database_keyspace, number_in_name
from comity.keyspaces.catalogue import DEFAULT, Catalogue, with_group_fields
from comity.placement.machines import default_replicas, pairs_on_one_machine


def keyspace_of(catalogue: Catalogue, database: int) -> str:
    """Return the name of the keyspace that stores a database. It may not exist yet."""
    return catalogue.databases.get(database) or database_keyspace(database)


def database_of(catalogue: Catalogue, keyspace: str) -> int:
    """Return the database that a keyspace belongs to. Named keyspaces belong to database 0."""
    swapped = (database for database, name in catalogue.databases.items() if name == keyspace)
    return next(swapped, number_in_name(keyspace))


def identity_of(catalogue: Catalogue, database: int, keyspace: str = "") -> str:
    """Return a text that changes when a database is swapped, or a keyspace (by default its own) is dropped.
    Creation and migrations leave it the same.
    """
    own = keyspace_of(catalogue, database)
    return f"{own}@{(catalogue.drops or {}).get(keyspace or own, 0)}"


def exists(catalogue: Catalogue, database: int) -> bool:
    """Return whether the keyspace of a database has been created."""
    name = keyspace_of(catalogue, database)
    return name == DEFAULT or name in catalogue.shard_maps()


def existing(catalogue: Catalogue) -> dict[int, str]:
    """Return the keyspace of each database that has been created, in the order of the databases."""
    names = [DEFAULT, *filter(is_database_keyspace, catalogue.shard_maps())]
    return dict(sorted((database_of(catalogue, name), name) for name in names))


def numbers_by_keyspace(catalogue: Catalogue) -> dict[str, int]:
    """Return the number of each database that has been created, by the name of its keyspace."""
    return {name: database for database, name in existing(catalogue).items()}


def with_replica_count_updated(catalogue: Catalogue, voters: Sequence[int]) -> Catalogue | None:
    """Return the catalogue with the replica count of one keyspace in `on_all_voters` adjusted to the voting
    members, or None if all counts are current.
    """
    wanted = default_replicas(voters, catalogue.machines) if catalogue.on_all_voters else 0
    for name in catalogue.on_all_voters:
        group = (
            next(iter(catalogue.groups_of(name)), None) if name == DEFAULT else catalogue.keyspaces.get(name)
        )
        if group is None:
            continue
        # One that was placed on every voter stays so. A part of them could be half on one machine.
        is_everywhere = len(group.nodes) > wanted and pairs_on_one_machine(group.nodes, catalogue.machines)
        if group.replicas != (replicas := max(len(voters) if is_everywhere else wanted, len(group.nodes))):
            return with_group_fields(catalogue, group.name, replicas=replicas)
    return None
