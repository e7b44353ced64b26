"""Reassembles a cluster's data (an `Image`) from the data directories of stopped nodes, using the most
advanced replica of each log.

Entries that the replica did not know to be committed are applied too, since they may have been acknowledged.
"""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from msgspec.structs import replace

from comity.backup.errors import BackupError
from comity.backup.image import FLUSH_BYTES, NO_ORIGIN, Image, apply, flush
from comity.keyspaces.catalogue import FIRST_GROUP_ID
from comity.keyspaces.migrations import FROZEN
from comity.node.assemble import DriverHooks
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.local import LogReplicaBase, Replica
from comity.node.host import Host
from comity.replica import Committed
from comity.replica.logged.log import Log
from comity.server.config import ServerConfig
from comity.server.memory_budget import BLOCK_CACHE_BYTES
from comity.server.node import Node
from comity.store.commands.migration import EXPORT_KEY, decode_give_reply
from comity.store.engines import Engine
from comity.store.feed.records import FeedState
from comity.store.leaderless.keyed_store import CLIENT
from comity.store.machine.state_machine import StateMachine
from comity.system.limits import scaled_cache_bytes


class SalvagedGroup(NamedTuple):
    """A report on one salvaged replication group: the nodes it came from, the index and time (`stamp_ms`) of
    its last log entry, and a description of what may be lost.
    """

    name: str
    replication: str
    nodes: tuple[int, ...]
    last_index: int
    stamp_ms: int
    lost: str


@contextmanager
def open_offline(settings: ServerConfig) -> Iterator[Host]:
    """Open a stopped node and apply all its logs, in memory only. Raises `StartError`, `StoreError` and
    `BackupError`.
    """
    # The data is read once, so a cache that grows with the machine would only take memory from its nodes.
    cache_bytes = min(int(settings.block_cache_bytes), scaled_cache_bytes(BLOCK_CACHE_BYTES))
    settings = replace(settings, block_cache_bytes=cache_bytes)
    node = Node(settings, lambda *_, **__: None)
    try:
        host = node.open_offline(DriverHooks(on_replica_created=_apply_whole_log))
        host.set_time(0, time.time_ns() // 1_000_000)
        _apply_whole_log(host.default)
        for replica in host.router.replicas.values():
            _apply_whole_log(replica)
        host.start()
        if reason := next(iter(host.router.unsupported.values()), ""):
            raise BackupError(f"{reason.partition(': ')[0]}: pass its source with --protocol")
        yield host
    finally:
        asyncio.run(node.close())


def _apply_whole_log(replica: Replica) -> None:
    if not replica.has_log:
        return
    log, machine = getattr(replica.core, "log", None), replica.machine
    if not isinstance(log, Log):
        raise BackupError(
            f"cannot read the log of {replica.name}, because {replica.protocol.name} does not use a "
            "DurableLog; restore from a backup with `comity restore`"
        )
    for index, entry in enumerate(log.entries, log.base + 1):
        if index > machine.applied:
            apply(machine, Committed(index, entry.term, entry.kind, entry.payload))


def _applied_position(replica: LogReplicaBase) -> tuple[int, int]:
    return replica.machine.applied_term, replica.machine.applied


def most_recent_host(hosts: Sequence[Host]) -> Host:
    """Return the node that has applied the most of the metadata group's log."""
    return max(hosts, key=lambda host: _applied_position(host.default))


def has_uncatalogued_groups(host: Host) -> bool:
    """Return True if the node's WAL has data of replication groups that were not opened because they are not
    in the catalogue: static keyspaces from `--keyspaces`, or Byzantine keyspaces.
    """
    catalogued = range(FIRST_GROUP_ID, FIRST_GROUP_ID + host.metadata_group.catalogue.numbers)
    return any(number not in catalogued for number in host.wal.untaken_groups())


def salvage(hosts: Sequence[Host], engine: Engine) -> tuple[Image, list[SalvagedGroup]]:
    """Combine the data of these nodes into an `Image`, and return it with a report on each replication group.

    The replicas of leaderless keyspaces are merged into `engine`, which must be empty.
    """
    first = most_recent_host(hosts)
    image = Image(
        first.backup.describe_groups(), {0: first.default.machine}, adopt_external=True, keeps_reporting=True
    )
    floors = {group.number: max(group.floor, default=b"") for group in image.catalogue.keyspaces.values()}
    remains = []
    for number in dict.fromkeys(
        [0, *(each for shards in image.shard_maps.values() for each in shards.groups)]
    ):
        group = image.groups[number]
        replicas = [host.router.replicas[number] for host in hosts if number in host.router.replicas]
        if group.holders:
            replicas = [replica for replica in replicas if replica.context.node in group.nodes]
        index = stamp_ms = 0
        if not replicas:
            lost = "ALL data: no survivor has a replica"
        elif group.holders:
            _merge_keyed_replicas(image, number, replicas, engine)
            lost = f"writes that had not reached node {replicas[0].context.node}"
            lost += "; keys with no surviving replica" if group.holders < len(group.nodes) else ""
        else:
            longest = max((each for each in replicas if each.has_log), key=_applied_position)
            replicas = [longest]
            machine = image.machines[number] = longest.machine
            index, stamp_ms = machine.applied, machine.stamp_ms
            filled = index and index >= int.from_bytes(floors.get(number, b""), "big")
            lost = "writes after that entry" if filled else "ANY data: this replica was still catching up"
            if number and _may_have_deleted_migrated_keys(image, machine):
                lost += "; keys of any age that migrated to a keyspace unknown to the survivors"
        nodes = tuple(replica.context.node for replica in replicas)
        remains.append(SalvagedGroup(group.name, group.replication, nodes, index, stamp_ms, lost))
    image.resolve_transactions()
    return image, remains


def _may_have_deleted_migrated_keys(image: Image, machine: StateMachine) -> bool:
    """Return True if this group may have deleted keys after migrating them to a keyspace that the salvaged
    catalogue does not route them to.
    """
    moves = image.catalogue.migrations.values()
    frozen = any(move.stage == FROZEN and machine.group in move.retained_sources for move in moves)
    ahead = machine.frozen_version > image.catalogue.version
    unprefixed = image.shard_maps.get(image.unprefixed_keyspace)
    is_retired = machine.feed.settings.state is FeedState.PAUSED and machine.frozen_version > 0
    return frozen or is_retired or (ahead and unprefixed is not None and machine.group in unprefixed.groups)


def _merge_keyed_replicas(image: Image, number: int, replicas: Sequence[Replica], engine: Engine) -> None:
    """Combine the keys of a leaderless group's replicas into one new state machine of the image."""
    machine = image.machines[number] = StateMachine(number, engine, answers_for=NO_ORIGIN)
    keyed = [replica for replica in replicas if isinstance(replica, KeyedReplica)]
    for replica in reversed(keyed):
        replica.core.merge_all_keys()
        for _, name, cell in replica.machine.peek_walk():
            if name[:1] == CLIENT:
                key, value, more = name[1:], replica.core.client_value(cell), []
                if replica.siblings:
                    values = replica.siblings.core.merged_values(each.machine.peek(name) for each in keyed)
                    value, more = values[0], replica.siblings.copy_commands(key, values)
                reply = replica.semantics.read([[EXPORT_KEY, key]], key, value)
                image.apply_copies(number, {key: decode_give_reply(reply) + more})
            if machine.dirty_bytes() > FLUSH_BYTES:
                flush(machine)
    flush(machine)
