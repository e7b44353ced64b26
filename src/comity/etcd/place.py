"""The keyspace that holds the map: its creation, and the checks that it keeps etcd's guarantees."""

import asyncio
import secrets
from contextlib import suppress

import msgspec
import redis

from comity.client.errors import reply_code
from comity.client.topology import LINEARIZABLE
from comity.etcd.connections import Ask
from comity.etcd.errors import RefusedError
from comity.formats import phrases
from comity.formats.etcd_stores import is_long
from comity.formats.keyspace_names import store_key
from comity.keyspaces import spared
from comity.keyspaces.stores import PROTOCOL
from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING
from comity.store.state.probe_keys import make_probe_key

LOCK_MS, LOCK_POLL_S = 4000, 0.05


class _Keyspace(msgspec.Struct):
    """The fields of KEYSPACE INFO that matter here."""

    replication: str = ""
    level: str = ""
    spared_from: str = ""
    is_reserved: bool | None = None
    """None in a cluster whose format cannot reserve a keyspace."""


async def open_map(ask: Ask, keyspace: str, seen_revision: int) -> tuple[bytes, int]:
    """Create the keyspace if necessary, check it, and send REV.OPEN, which moves the revision ahead after a
    restore. Return the cluster's ID and the revision. Raise `RefusedError`.
    """
    if not await _exists(ask, keyspace):
        await _create(ask, keyspace)
    await check(ask, keyspace)
    cluster = await _cluster_id(ask) or await _create_cluster_id(ask, keyspace, seen_revision)
    return cluster, await _open(ask, keyspace, cluster, seen_revision)


async def _open(ask: Ask, keyspace: str, cluster: bytes, seen_revision: int, *options: str) -> int:
    if may_be_short := await _has_been_short(ask, keyspace):
        options += ("SHORT",)
    try:
        revision: int = (await ask("REV.OPEN", store_key(keyspace), cluster, seen_revision, *options))[0]
    except redis.ResponseError as error:
        if reply_code(error) == "WRONGTYPE":
            raise RefusedError(f"{keyspace}:map holds other data; choose another --keyspace") from None
        raise
    if may_be_short and is_long(revision):
        await note_long_revisions(ask, keyspace)
    return revision


async def _has_been_short(ask: Ask, keyspace: str) -> bool:
    try:
        return bool(await ask("COMITY.CLUSTERID", "SHORT", keyspace))
    except redis.ResponseError as error:
        if reply_code(error) == "ERR":  # The last release does not know the word.
            return False
        raise


async def note_long_revisions(ask: Ask, keyspace: str) -> None:
    """Make every later store in a keyspace begin above the long revisions of its present one."""
    await ask("COMITY.CLUSTERID", "LONG", keyspace)


async def _exists(ask: Ask, keyspace: str) -> bool:
    try:
        return keyspace.encode() in [row[0] for row in await ask("KEYSPACE", "LIST")]
    except redis.ResponseError as error:
        if phrases.UNKNOWN_COMMAND in str(error).lower():
            raise RefusedError("the server at --url is not comity") from None
        raise


async def _create(ask: Ask, keyspace: str) -> None:
    words = ("REPLICATION", PROTOCOL, "CONSISTENCY", LINEARIZABLE, "SHARDS", 1)
    try:
        await ask("KEYSPACE", "CREATE", keyspace, *words, phrases.SPARED_FROM, spared.ALL)
    except redis.ResponseError as error:
        if reply_code(error) != "ERR":
            raise
        if phrases.STILL_BEING_REMOVED in str(error):
            raise redis.ConnectionError(str(error)) from None
        if not await _exists(ask, keyspace):  # Otherwise another front was faster.
            raise RefusedError(f"cannot create the keyspace {keyspace}: {error}") from None


async def check(ask: Ask, keyspace: str) -> None:
    """Reserve the keyspace if it is not yet. Raise `RefusedError` if it holds other keys too, or if the map
    could be evicted, flushed or read out of order.
    """
    found = msgspec.json.decode(await ask("KEYSPACE", "INFO", keyspace), type=_Keyspace)
    policy = await ask("CONFIG", "GET", f"{keyspace}:maxmemory-policy")
    if (found.replication, found.level) != (PROTOCOL, LINEARIZABLE):
        problem = f"is {found.replication} and {found.level}"
        remedy = f"keyspace alter {keyspace} --replication {PROTOCOL} --consistency {LINEARIZABLE}"
    elif found.spared_from != spared.ALL:
        problem, remedy = "is emptied by FLUSHALL", f"config set {keyspace}:{spared.SETTING} {spared.ALL}"
    elif policy and policy[1].startswith(b"allkeys"):
        problem, remedy = "evicts keys", f"config set {keyspace}:maxmemory-policy noeviction"
    else:
        if found.is_reserved is False:
            await _reserve(ask, keyspace)
        return
    raise RefusedError(
        f"the keyspace {keyspace} {problem}; choose another --keyspace, or run `comity {remedy}`"
    )


async def _reserve(ask: Ask, keyspace: str) -> None:
    try:
        await ask("KEYSPACE", "RESERVE", keyspace)
    except redis.ResponseError as error:
        if phrases.HOLDS_OTHER_KEYS in str(error):
            raise RefusedError(f"{error}, or choose another --keyspace") from None
        if reply_code(error) in ("ERR", "TRYAGAIN"):  # Another front may be creating it.
            raise redis.ConnectionError(str(error)) from None
        raise


async def _cluster_id(ask: Ask) -> bytes:
    found: bytes = (await ask("CONFIG", "GET", CLUSTER_ID_SETTING))[1]
    return found


async def _create_cluster_id(ask: Ask, keyspace: str, seen_revision: int) -> bytes:
    """Fronts that start together take turns, because a second ID would look like a restore.

    A new map starts at revision 1, as in etcd, only in a cluster with neither an ID nor a predecessor.
    Anywhere else it may follow one that was deleted, or that a backup or a standby had not copied yet.
    """
    lock = make_probe_key(f"{keyspace}:opening".encode())
    while not await ask("SET", lock, "", "NX", "PX", LOCK_MS):
        await asyncio.sleep(LOCK_POLL_S)
        if found := await _cluster_id(ask):
            return found
    if not (known := await ask("COMITY.CLUSTERID")):  # Unlike CONFIG GET, it fails on a node that is behind.
        cluster = secrets.token_hex(16).encode()
        await _open(ask, keyspace, cluster, seen_revision, *(["NEW"] if known is None else []))
        await ask("COMITY.CLUSTERID", cluster)
    with suppress(redis.ResponseError):
        await ask("DEL", lock)
    return await _cluster_id(ask)
