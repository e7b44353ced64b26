"""Validates a requested keyspace and starts its creation, for both commands and node settings."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from comity.keyspaces import catalogue, migrations
from comity.keyspaces.catalogue import DEFAULT, Catalogue, DesiredState, GroupSpec, KeyspaceError
from comity.keyspaces.options import LEVELS, AnyProtocol, catalogued, checked_options, chosen_level, is_log
from comity.placement import HASH, PARTITIONS, RANGE, WHOLE

Edit = Callable[[Catalogue], Catalogue]
Drivers = dict[int, tuple[int, int]]
"""Source group -> (node, incarnation) of its migration worker."""

MOST_SHARDS = 1024

REPLICAS_TRIED = range(1, 10)
"""The replica counts that `check` tries when a spec does not give one."""


class KeyspaceSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A keyspace as a user requests it, before defaults are filled in.

    An empty `level` means the strongest, 0 `replicas` all members, 0 `shards` one shard, and an empty
    `partition` whatever suits the shard count. `options` are the protocol's options as text.
    """

    name: str
    replication: str = "raft"
    level: str = ""
    replicas: int = 0
    options: dict[str, str] = {}
    partition: str = ""
    shards: int = 0
    homes: tuple[int, ...] = ()


def wanted_of(protocols: Mapping[str, AnyProtocol], members: int, wish: KeyspaceSpec) -> DesiredState:
    """Validate a spec and fill in its defaults. Raises `KeyspaceError`."""
    protocol = catalogued(protocols, wish.replication)
    options = checked_options(protocol, wish.options)
    members = len(wish.homes) or members
    replicas = wish.replicas or members
    level = chosen_level(protocol, options, replicas, wish.level or None)
    catalogue.check_replicas(members, replicas)
    return DesiredState(
        replication=wish.replication,
        level=level,
        options=options,
        replicas=replicas,
        partition=checked_partition(protocol, wish.partition, wish.shards),
        shards=max(1, wish.shards),
        homes=wish.homes,
    )


def checked_partition(protocol: AnyProtocol, partition: str, shards: int, ranges: int = 1) -> str:
    """Return the partitioning to use for this shard count, or raise `KeyspaceError`.

    `ranges` is the largest shard count that range partitioning allows.
    """
    if partition not in ("", *PARTITIONS):
        raise KeyspaceError(f"unknown partitioning {partition!r}; choose one of: {', '.join(PARTITIONS)}")
    partition = partition or (HASH if shards > 1 else WHOLE)
    if partition == RANGE and not is_log(protocol):
        raise KeyspaceError(
            f"{protocol.name} does not support range partitioning, because it replicates each key "
            "independently; use PARTITION hash, or a log-replicated mode such as raft or chain"
        )
    most = {WHOLE: 1, RANGE: min(ranges, MOST_SHARDS)}.get(partition, MOST_SHARDS)
    if shards > most:
        more = (
            "; a range-partitioned keyspace starts with one shard and can be split once it has keys"
            if partition == RANGE
            else ""
        )
        raise KeyspaceError(
            f"too many shards ({shards}): the maximum for {partition} partitioning is {most}{more}"
        )
    return partition


def creation(
    protocols: Mapping[str, AnyProtocol],
    voters: Sequence[int],
    nodes: migrations.Members,
    leader: Drivers,
    wish: KeyspaceSpec,
) -> Edit:
    """Return the catalogue edit that starts to create a keyspace.

    `nodes` supplies the candidate nodes. `leader` names the metadata group's leader as migration worker, if
    that is this node. Both this function and the edit can raise `KeyspaceError`.
    """
    wanted = wanted_of(protocols, len(voters), wish)

    def edit(catalogue: Catalogue) -> Catalogue:
        name = wish.name
        if name == DEFAULT or catalogue.has(name) or name in catalogue.wishes or name in catalogue.moves:
            raise KeyspaceError(
                f"there is a keyspace {name!r} already; choose another name, or drop it first"
            )
        return begun(migrations.wish(catalogue, name, wanted), name, nodes, leader)

    return edit


def begun(catalogue: Catalogue, name: str, nodes: migrations.Members, leader: Drivers) -> Catalogue:
    """Start the migration to a keyspace's desired state, unless it has to wait for another migration."""
    if not migrations.may_begin(catalogue, name):
        return catalogue
    return migrations.begin(catalogue, name, nodes, leader)


def check(protocols: Mapping[str, AnyProtocol], wish: KeyspaceSpec) -> None:
    """Raise `KeyspaceError` if the spec is invalid regardless of the cluster's size."""
    catalogue.check_name(wish.name)
    if wish.name == catalogue.DEFAULT:
        raise KeyspaceError("the keyspace 'default' always exists and always uses raft")
    protocol = catalogued(protocols, wish.replication)
    options = checked_options(protocol, wish.options)
    if wish.level and wish.level not in LEVELS:
        raise KeyspaceError(f"unknown consistency level {wish.level!r}; choose one of: {', '.join(LEVELS)}")
    if wish.replicas < 0:
        raise KeyspaceError(f"the number of replicas must be 1 or more, not {wish.replicas}")
    trouble: KeyspaceError | None = None
    # Try three replicas first, so that the error that is reported is the one for the usual size.
    for replicas in (wish.replicas,) if wish.replicas else (3, *REPLICAS_TRIED):
        try:
            chosen_level(protocol, options, replicas, wish.level or None)
        except KeyspaceError as error:
            trouble = trouble or error
        else:
            return
    assert trouble is not None
    raise trouble


def contradiction(protocols: Mapping[str, AnyProtocol], found: GroupSpec, wish: KeyspaceSpec) -> str:
    """Describe how an existing keyspace differs from the values that a spec sets; "" if it matches."""
    said: list[str] = []
    if wish.replication != found.replication:
        said.append(f"is {found.replication}, not {wish.replication}")
    else:
        if wish.level and wish.level != found.level:
            said.append(f"is {found.level}, not {wish.level}")
        said += _options(protocols, found, wish) if found.replication in protocols else []
    if wish.replicas and wish.replicas != found.replicas:
        said.append(f"has {found.replicas} replicas, not {wish.replicas}")
    return " and ".join(said)


def _options(protocols: Mapping[str, AnyProtocol], found: GroupSpec, wish: KeyspaceSpec) -> list[str]:
    protocol = catalogued(protocols, wish.replication)
    wanted: dict[str, Any] = checked_options(protocol, wish.options)
    has = msgspec.to_builtins(msgspec.convert(found.options, protocol.options))
    return [f"has {name}={has[name]}, not {value}" for name, value in wanted.items() if has[name] != value]
