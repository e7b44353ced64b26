"""Validates a requested keyspace and starts its creation, for both commands and node settings."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from comity.formats import phrases
from comity.formats.keyspace_names import is_database_keyspace
from comity.keyspaces import catalogue, migrations, spared
from comity.keyspaces.catalogue import DEFAULT, Catalogue, DesiredState, GroupSpec, KeyspaceError
from comity.keyspaces.options import (
    LEVELS,
    AnyProtocol,
    checked_options,
    chosen_level,
    find_catalogue_protocol,
    is_log_replicated,
)
from comity.placement import HASH, PARTITIONS, RANGE, WHOLE, Machine
from comity.placement.machines import NO_MACHINES, default_replicas

Edit = Callable[[Catalogue], Catalogue]
Workers = dict[int, tuple[int, int]]
"""Maps each source group of a migration to the (node, incarnation) of the worker that copies it."""

MAX_SHARDS = 1024

CANDIDATE_REPLICA_COUNTS = range(1, 10)
"""The replica counts that `check` tries when a spec does not give one."""


class KeyspaceSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A keyspace as a user requests it, before defaults are filled in.

    An empty `level` means the strongest, 0 `shards` one shard, and an empty `partition` whatever suits the
    shard count. 0 `replicas` means one on each machine of `allowed_nodes`, or of the voting members if that
    is empty. `options` are the protocol's options as text.
    """

    name: str
    replication: str = "raft"
    level: str = ""
    replicas: int = 0
    options: dict[str, str] = {}
    partition: str = ""
    shards: int = 0
    allowed_nodes: tuple[int, ...] = ()
    spared_from: str = spared.NONE


def desired_state_of(protocols: Mapping[str, AnyProtocol], members: int, spec: KeyspaceSpec) -> DesiredState:
    """Validate a spec and fill in its defaults. Raises `KeyspaceError`."""
    protocol = find_catalogue_protocol(protocols, spec.replication)
    options = checked_options(protocol, spec.options)
    members = len(spec.allowed_nodes) or members
    replicas = spec.replicas or members
    level = chosen_level(protocol, options, replicas, spec.level or None)
    catalogue.check_replicas(members, replicas)
    return DesiredState(
        replication=spec.replication,
        level=level,
        options=options,
        replicas=replicas,
        partition=checked_partition(protocol, spec.partition, spec.shards),
        shards=max(1, spec.shards),
        allowed_nodes=spec.allowed_nodes,
    )


def checked_partition(protocol: AnyProtocol, partition: str, shards: int, ranges: int = 1) -> str:
    """Return the partitioning to use for this shard count, or raise `KeyspaceError`.

    `ranges` is the largest shard count that range partitioning allows.
    """
    if partition not in ("", *PARTITIONS):
        raise KeyspaceError(f"unknown partitioning {partition!r}; choose one of: {', '.join(PARTITIONS)}")
    partition = partition or (HASH if shards > 1 else WHOLE)
    if partition == RANGE and not is_log_replicated(protocol):
        raise KeyspaceError(
            f"{protocol.name} does not support range partitioning, because it replicates each key "
            "independently; use PARTITION hash, or a log-replicated mode such as raft or chain"
        )
    max_shards = {WHOLE: 1, RANGE: min(ranges, MAX_SHARDS)}.get(partition, MAX_SHARDS)
    if shards > max_shards:
        more = (
            "; a range-partitioned keyspace starts with one shard and can be split once it has keys"
            if partition == RANGE
            else ""
        )
        raise KeyspaceError(
            f"too many shards ({shards}): the maximum for {partition} partitioning is {max_shards}{more}"
        )
    return partition


def creation_edit(
    protocols: Mapping[str, AnyProtocol],
    voters: Sequence[int],
    nodes: migrations.Members,
    leader: Workers,
    spec: KeyspaceSpec,
    machines: Mapping[int, Machine] = NO_MACHINES,
) -> Edit:
    """Return the catalogue edit that starts to create a keyspace.

    `nodes` supplies the candidate nodes. `leader` assigns the copying of keys out of the metadata group to
    this node if it leads that group, and is otherwise empty. Both this function and the edit can raise
    `KeyspaceError`.
    """
    replicas = spec.replicas or default_replicas(spec.allowed_nodes or voters, machines)
    wanted = desired_state_of(protocols, len(voters), msgspec.structs.replace(spec, replicas=replicas))

    def edit(catalogue: Catalogue) -> Catalogue:
        name = spec.name
        if name == DEFAULT or catalogue.has_keyspace(name) or name in catalogue.desired:
            remedy = (
                "use KEYSPACE ALTER"
                if is_database_keyspace(name)
                else "choose another name, or drop it first"
            )
            raise KeyspaceError(f"there is a keyspace {name!r} already; {remedy}")
        if migrations.blocks_creation(catalogue, name):
            raise KeyspaceError(f"the shards of an earlier keyspace {name!r} {phrases.STILL_BEING_REMOVED}")
        catalogue = spared.with_mark(catalogue, name, spec.spared_from)
        begin = migrations.begin if name in catalogue.migrations else begin_if_ready  # See `blocks_creation`.
        return begin(migrations.with_desired_state(catalogue, name, wanted), name, nodes, leader)

    return edit


def begin_if_ready(catalogue: Catalogue, name: str, nodes: migrations.Members, leader: Workers) -> Catalogue:
    """Start the migration to a keyspace's desired state, unless it has to wait for another migration."""
    if not migrations.may_begin(catalogue, name):
        return catalogue
    return migrations.begin(catalogue, name, nodes, leader)


def is_unfinished(catalogue: Catalogue, name: str) -> bool:
    """Return whether the creation of a named keyspace is queued or running, so `default` has its keys."""
    wanted = catalogue.desired.get(name)
    if wanted is None or wanted.drop or name == DEFAULT or is_database_keyspace(name):
        return False
    return not catalogue.has_keyspace(name)


def was_cancelled(catalogue: Catalogue, name: str) -> bool:
    """Return whether the cluster has given up creating a keyspace, and still records why."""
    return name in catalogue.errors and name != DEFAULT and not catalogue.has_keyspace(name)


def describe_unfinished(catalogue: Catalogue, name: str) -> str:
    """Say what an unfinished creation waits for, and how to cancel it."""
    moves = catalogue.migrations
    if name in moves and moves[name].targets:
        groups = [each for each in catalogue.keyspaces.values() if each.number in moves[name].targets]
        nodes = sorted({node for group in groups for node in group.nodes})
        reason = f"its keys are being copied to node {', '.join(map(str, nodes))}"
    elif migrations.may_begin(catalogue, name):
        reason = "it is about to start"
    else:
        reason = f"it waits for the migration of {' or '.join(map(repr, moves))}"
    return (
        f"keyspace {name!r} is not created yet: {reason}; try again, or cancel it with "
        f"KEYSPACE DROP {name} KEEP"
    )


def cancel(catalogue: Catalogue, name: str) -> Catalogue:
    """Cancel an unfinished creation, which leaves its keys in `default`. Raises `KeyspaceError`."""
    if not is_unfinished(catalogue, name):
        raise KeyspaceError(f"the creation of keyspace {name!r} has just ended; try again")
    return migrations.withdraw(catalogue, name)


def check(protocols: Mapping[str, AnyProtocol], spec: KeyspaceSpec) -> None:
    """Raise `KeyspaceError` if the spec is invalid regardless of the cluster's size."""
    catalogue.check_name(spec.name)
    if spec.name == catalogue.DEFAULT:
        raise KeyspaceError("the keyspace 'default' always exists and always uses raft")
    protocol = find_catalogue_protocol(protocols, spec.replication)
    options = checked_options(protocol, spec.options)
    if spec.level and spec.level not in LEVELS:
        raise KeyspaceError(f"unknown consistency level {spec.level!r}; choose one of: {', '.join(LEVELS)}")
    if spec.replicas < 0:
        raise KeyspaceError(f"the number of replicas must be 1 or more, not {spec.replicas}")
    checked_partition(protocol, spec.partition, spec.shards)
    first_error: KeyspaceError | None = None
    # Try three replicas first, so that the error that is reported is the one for the usual size.
    for replicas in (spec.replicas,) if spec.replicas else (3, *CANDIDATE_REPLICA_COUNTS):
        try:
            chosen_level(protocol, options, replicas, spec.level or None)
        except KeyspaceError as error:
            first_error = first_error or error
        else:
            return
    assert first_error is not None
    raise first_error


def describe_mismatch(protocols: Mapping[str, AnyProtocol], found: GroupSpec, spec: KeyspaceSpec) -> str:
    """Describe how an existing keyspace differs from a spec in its mode, or in the level, options and replica
    count that the spec sets. Return "" if these match.
    """
    differences: list[str] = []
    if spec.replication != found.replication:
        differences.append(f"is {found.replication}, not {spec.replication}")
    else:
        if spec.level and spec.level != found.level:
            differences.append(f"is {found.level}, not {spec.level}")
        differences += _option_mismatches(protocols, found, spec) if found.replication in protocols else []
    if spec.replicas and spec.replicas != found.replicas:
        differences.append(f"has {found.replicas} replicas, not {spec.replicas}")
    return " and ".join(differences)


def _option_mismatches(
    protocols: Mapping[str, AnyProtocol], found: GroupSpec, spec: KeyspaceSpec
) -> list[str]:
    protocol = find_catalogue_protocol(protocols, spec.replication)
    wanted: dict[str, Any] = checked_options(protocol, spec.options)
    has = msgspec.to_builtins(msgspec.convert(found.options, protocol.options))
    return [f"has {name}={has[name]}, not {value}" for name, value in wanted.items() if has[name] != value]
