"""Creates the data directory of a new single-node cluster from restored data (an `Image`).

The new cluster has the old one's keyspaces, users, settings and functions, but a new identity. Its cluster
key differs, so old nodes are rejected, and its group IDs and log indexes are above any that the old cluster
can have allocated.

The stored records of Raft keyspaces are adopted (see `NodeTables`) or copied before the node starts. Other
keyspaces, and salvaged data, which is partly in memory, are loaded into the running node as commands.
"""

import asyncio
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import uvloop
from msgspec import UNSET
from msgspec.structs import replace

from comity.backup.errors import BackupError
from comity.backup.image import Image
from comity.backup.node_tables import SKIPPED_GROUP_IDS, NodeTables
from comity.backup.replay import ProgressCallback
from comity.backup.restore_online import mark_in
from comity.backup.shard_copy import clear_group, copy_shard
from comity.formats.versions import SUPPORTED
from comity.keyspaces import catalogue as definition
from comity.keyspaces import databases, spared
from comity.keyspaces.catalogue import Catalogue, DesiredState, with_decision, with_groups
from comity.keyspaces.long_revisions import known_list
from comity.keyspaces.migrations import METADATA_SHARDS
from comity.keyspaces.options import is_lattice
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import new_session, submit
from comity.node.runtime.dynamic_config import URL_SETTINGS
from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING, SESSION_ID_SETTING
from comity.protocols import load
from comity.protocols.engine.contract import Claim
from comity.replica import LINEARIZABLE, View
from comity.security.chain import Line
from comity.security.revocations import without_tokens
from comity.server.audit import AuditLog
from comity.server.config import ServerConfig
from comity.server.driver import AsyncioDriver
from comity.server.node import Node
from comity.server.peers.cluster_key import ClusterKeyFile
from comity.store.commands.migration import as_element_commands, copy_commands
from comity.store.commands.siblings import SET_SIBLINGS
from comity.store.engines import layout
from comity.store.persistence.meta import EMPTY, encode_meta
from comity.system.limits import scaled_cache_bytes

ALLOW_SETTING = "comity-allow"
"""The one per-node override that a restore keeps, because a node would be open to all without it."""
SKIPPED_EPOCHS = 1 << 20
"""Like `SKIPPED_GROUP_IDS`, for the epochs of attached rows in an external backend."""
MAX_LOG_ENTRIES_PER_S = 1 << 12
"""An upper bound on a log's average growth, in entries per second. A restored log starts at this rate times
the Unix time, so its indexes are above those of every older log.
"""
BATCH_COMMANDS, BATCH_BYTES = 1000, 512 << 10
"""The number of commands, and their size in bytes, at which a batch of restore commands is full."""
REQUEST_TIMEOUT_NS = 600 * 10**9
CACHE_BYTES, BLOCK_CACHE_BYTES = 4 << 20, 32 << 20
"""The cache sizes of the node that receives the keys. They are small, because no key is read back."""
UNFLUSHED_BYTES = 32 << 20
"""The memory of the unflushed keys at which loading waits for the flush. The loader never idles, so the flush
thread must compete for the GIL and can fall behind.
"""
LOG_BYTES = 64 << 20
"""That node's `NodeLimits.log_bytes`. Until a sync, which starts at a quarter of it, each key is in memory
three times: in the log, in the memtable and in the engine's replay copy. A lower limit would make smaller SST
files, and so more compactions.
"""


def restored_catalogue(image: Image, node: int, version: int, min_shift: int = 0) -> Catalogue:
    """Return the new cluster's catalogue, with every group on one node and no migrations.

    Groups keep their desired replica counts and grow as members are added. Plugin protocols are replaced by
    Raft, because their source may be missing and they may not support membership changes. A keyspace that was
    not in the old catalogue becomes a Raft keyspace with three desired replicas. Keyspaces in external
    backends are left out unless `image.adopt_external` is set. Group IDs grow by at least `min_shift`.
    """
    old, alone, known = image.catalogue, (node,), load()
    placed = {
        name: each
        for name, each in old.shard_maps().items()
        if image.adopt_external or name not in image.external_keyspaces
    }
    left_out = old.shard_maps().keys() - placed.keys()
    used = {number for shards in placed.values() for number in shards.groups}
    lowest = min(used - {0}, default=definition.FIRST_GROUP_ID) - definition.FIRST_GROUP_ID
    shift = max(min_shift, old.numbers + SKIPPED_GROUP_IDS - lowest)
    groups = {
        name: replace(
            group if group.replication in known else replace(group, replication="raft", options={}),
            number=group.number + shift,
            nodes=alone,
            initial_nodes=alone,
            view=View(1, alone),
            altered=0,
            floor=(),
            space=_restored_claim(group.space, version - old.version),
        )
        for name, group in old.keyspaces.items()
        if group.number in used
    }
    catalogue = Catalogue(
        version=version,
        numbers=old.numbers + (shift if groups else SKIPPED_GROUP_IDS),
        keyspaces=groups,
        cluster_key=secrets.token_hex(32),
        format=SUPPORTED.newest,
        settings=_restored_settings(image),
        node_overrides={
            each: {ALLOW_SETTING: own[ALLOW_SETTING]}
            for each, own in old.node_overrides.items()
            if ALLOW_SETTING in own
        },
        libraries=old.libraries,
        users=old.users,
        revoked=without_tokens(old.revoked),
        acl_enforced=bool(old.users),
        shards={
            name: replace(shards, groups=tuple(number and number + shift for number in shards.groups))
            for name, shards in placed.items()
        },
        dropped_with_keys=old.dropped_with_keys,
        requested_shards=old.requested_shards,
        databases=old.databases,
        on_all_voters=tuple(name for name in old.on_all_voters if name in placed),
        isolation=old.isolation,
        long_revisions=known_list(old),
        index_names=old.index_names,
        indexes={home: each for home, each in old.indexes.items() if home not in left_out}
        if old.indexes is not UNSET
        else UNSET,
    )
    for name in [group.name for number, group in image.groups.items() if number and group.fixed]:
        wanted = DesiredState(replication="raft", level=LINEARIZABLE, replicas=1)
        catalogue, numbers = with_groups(catalogue, name, wanted, [alone])
        shards = {**catalogue.shards, name: replace(image.shard_maps[name], groups=numbers)}
        catalogue = definition.with_group_fields(replace(catalogue, shards=shards), name, replicas=3)
        catalogue = spared.with_mark(catalogue, name, mark_in(image, name))
    return definition.with_origins(catalogue)


def _restored_settings(image: Image) -> dict[str, str]:
    left_out = (CLUSTER_ID_SETTING, SESSION_ID_SETTING, *(() if image.keeps_reporting else URL_SETTINGS))
    settings = spared.settings_with_marks(image.catalogue)
    settings = settings | {f"{name}:{spared.SETTING}": spared.RESERVED for name in image.stores}
    return {name: value for name, value in settings.items() if name not in left_out}


def _restored_claim(space: str, version_jump: int) -> str:
    """Return a claim on a backend's rows whose epochs stay within their generation."""
    claim = Claim.parse(space)
    return str(claim._replace(first_version=claim.first_version + version_jump - SKIPPED_EPOCHS))


def bootstrap_cluster(
    image: Image,
    settings: ServerConfig,
    record: list[Line],
    advance: ProgressCallback = lambda *_: None,
    tables: NodeTables | None = None,
) -> dict[str, int]:
    """Restore an image into the new data directory in `settings`. Return the key count of each keyspace.

    `record` describes the restore for the audit log. `tables` must be those that `replay` was given.
    Raises `BackupError`, `StartError` and `OSError`.
    """
    settings = replace(
        settings,
        admin="",
        bounds={
            "request_deadline_ns": REQUEST_TIMEOUT_NS,
            "unflushed_bytes": UNFLUSHED_BYTES,
            "log_bytes": LOG_BYTES,
        },
        cache_bytes=CACHE_BYTES,
        block_cache_bytes=scaled_cache_bytes(BLOCK_CACHE_BYTES),
    )
    return uvloop.run(_bootstrap(image, settings, record, advance, tables))


async def _bootstrap(
    image: Image,
    settings: ServerConfig,
    record: list[Line],
    advance: ProgressCallback,
    tables: NodeTables | None,
) -> dict[str, int]:
    done, total = 0, sum(map(image.count_keys, image.shard_maps))

    def on_copied(keys: int) -> None:
        nonlocal done
        done = min(done + keys, total)
        advance(done, total)

    node = Node(settings, lambda *_, **__: None)
    try:
        copied = _write_initial_state(node, image, record, on_copied, tables)
    finally:
        await node.close()
    node = Node(settings, lambda *_, **__: None)
    try:
        driver = await node.open(listen=False)
        # A full cache would evict some of its keys, and a test restore would differ.
        driver.deliver(driver.host.reconciler.memory_limits.lift, driver.host.metadata_group.catalogue)
        await node.wait_until_ready()
        counts = dict.fromkeys(image.shard_maps, 0) | copied
        for name in image.shard_maps:
            database = databases.database_of(image.catalogue, name)
            for keys, commands in () if name in copied else _restore_batches(image, name):
                group = driver.host.router.tables[database].route_key(commands[0][1])
                await _load_batch(driver, group, commands)
                counts[name] += keys
                on_copied(keys)
        await node.stop()
    finally:
        await node.close()
    return counts


def _write_initial_state(
    node: Node, image: Image, record: list[Line], on_copied: Callable[[int], None], tables: NodeTables | None
) -> dict[str, int]:
    """Write the groups' initial state, the cluster key and the first audit records. Return the key count of
    each keyspace that this has restored.
    """
    control, min_shift = image.machines[0], tables.shift if tables else 0
    index = max(int(time.time()) * MAX_LOG_ENTRIES_PER_S, control.applied + definition.RESTORED_VERSION)
    catalogue = with_decision(
        restored_catalogue(image, node.settings.node, index, min_shift), record[0].at_ms, record[0].what
    )
    empty = replace(EMPTY, version=SUPPORTED.newest, term=1)
    meta = replace(empty, applied=index, catalogue_version=index, catalogue=definition.encode(catalogue))
    counts = {name: 0 for name in image.shard_maps if _can_copy_records(image, catalogue, name)}
    shard_maps = {definition.DEFAULT: METADATA_SHARDS, **catalogue.shard_maps()}
    shards = {
        old: (name, new)
        for name in counts
        for old, new in zip(image.shard_maps[name].groups, shard_maps[name].groups, strict=True)
        if old in image.machines
    }
    adopted: dict[int, int] = {}
    if tables and all(tables.group_ids.get(old, new) == new for old, (_, new) in shards.items()):
        tables.create_data_directory(node.settings)
        adopted = tables.group_ids
    engine = node.open_engine()
    for old in adopted.keys() - shards.keys():
        clear_group(engine, adopted[old])
    engine.write([(layout.meta_key(0), encode_meta(meta))])
    for old, (name, new) in shards.items():
        counts[name] += copy_shard(
            image.machines[old],
            engine,
            new,
            empty if new else meta,
            is_foreign=image.foreign_key_test(name),
            now_ms=time.time_ns() // 1_000_000,
            on_copied=on_copied,
            is_adopted=old in adopted,
        )
    engine.sync()
    secret = ClusterKeyFile()
    secret.use_directory(node.settings.data, node.cipher())
    secret.write(catalogue.cluster_key)
    audit = AuditLog(str(Path(node.settings.data, "audit")), cipher=node.cipher())
    audit.append(record)
    audit.close()
    return counts


def _can_copy_records(image: Image, catalogue: Catalogue, keyspace: str) -> bool:
    """Return whether a keyspace's new groups can start from the image's records, with an empty WAL."""
    return image.is_stored and all(group.replication == "raft" for group in catalogue.groups_of(keyspace))


def _copies(image: Image, keyspace: str) -> Iterator[tuple[int, int, list[list[bytes]]]]:
    """Yield (group ID, number of visible keys, commands) for all keys. Those with siblings come last."""
    for machine, key, cell in image.cells(keyspace):
        has_siblings = key in image.siblings.get(machine.group, ())
        yield machine.group, 1, [] if has_siblings else copy_commands(key, cell)
    for group in image.shard_maps[keyspace].groups:
        for key, values in image.siblings.get(group, {}).items():
            yield group, 0, [[SET_SIBLINGS, key, *values]]


def _restore_batches(image: Image, keyspace: str) -> Iterator[tuple[int, list[list[bytes]]]]:
    """Yield batches of the commands that recreate a keyspace's keys, as (number of keys, commands). All
    commands of a batch go to the same replication group.
    """
    commands: list[list[bytes]] = []
    keys, size, last = 0, 0, None
    for group, count, copy in _copies(image, keyspace):
        keys += count
        for args in copy:
            if commands and (group != last or len(commands) >= BATCH_COMMANDS or size >= BATCH_BYTES):
                yield keys, commands
                commands, keys, size = [], 0, 0
            commands.append(args)
            size, last = size + sum(map(len, args)), group
    if commands:
        yield keys, commands


async def _load_batch(driver: AsyncioDriver, group: GroupHandle, commands: list[list[bytes]]) -> None:
    """Execute a batch of restore commands in a replication group. Raise `BackupError` if any of
    them fails.
    """
    if is_lattice(group.protocol):
        commands = [each for args in commands for each in as_element_commands(args, any_size=True)]
    replies: list[bytes] = []
    answered = asyncio.Event()

    def on_replies(some: list[bytes]) -> None:
        replies.extend(some)
        if len(replies) >= len(commands):
            answered.set()

    refusal = driver.deliver(submit, group, commands, on_replies, new_session(group.context))
    while not (refusal or answered.is_set()):
        refusal = (driver.fatal or driver.host.disk.write_rejection_reason).encode()
        with suppress(TimeoutError):
            await asyncio.wait_for(answered.wait(), 1.0)
    if refusal := refusal or next((reply for reply in replies if reply[:1] == b"-"), b""):
        raise BackupError(
            f"keyspace {group.keyspace_name} rejected the restored keys: "
            f"{refusal.decode(errors='replace').strip()}"
        )
