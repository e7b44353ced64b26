"""The keyspaces of a comity source: creating them on the destination, and finding all their keys."""

import json
import re
from typing import Any

from comity.keyspaces import spared
from comity.observe.status import decode_status
from comity.ops.errors import CommandError
from comity.ops.keyspace_creation import create_keyspace
from comity.ops.transfer.connection import BulkConnection, is_error
from comity.ops.transfer.servers import Address, SourceServers, parse_address
from comity.ops.transfer.stores import describe, unreserved_stores
from comity.ops.transfer.target import Target
from comity.store.leaderless.scan import keyspace_of_pattern

DATABASE_PREFIX = b":db"
"""The keyspace of a database other than 0 is named by this prefix and the database's number."""
RELEASED_PROBE_KEY = re.compile(rb"([^:]+:)?comity-watch-[0-9a-f]{11}-[0-9]+-[0-3]")
"""Keys that the consistency probe of an earlier release has left, which SCAN lists like any other."""


def create_keyspaces(source: BulkConnection, target: Target) -> None:
    """Create the selected keyspaces that a comity destination lacks. If one fails, reject its keys."""
    if not target.limits.is_comity:
        return

    def send(*words: str) -> None:
        if error := target.administer(*(word.encode() for word in words)):
            raise CommandError(error, 1)

    for name, mode, level, _ in _call(source, b"KEYSPACE", b"LIST"):
        wanted = _name_on_target(name, target)
        if wanted is None or target.limits.has_keyspace(wanted):
            continue
        info = json.loads(_call(source, b"KEYSPACE", b"INFO", name))
        if info.get("is_reserved") and name not in target.limits.copied_stores:
            continue
        mark = spared.RESERVED if info.get("is_reserved") else info.get("spared_from", spared.ALL)
        words = ["REPLICATION", mode.decode(), "CONSISTENCY", level.decode()]
        for option, value in info.get("options", {}).items():
            words += ["OPTION", option, str(value).lower() if isinstance(value, bool) else str(value)]
        if partition := info.get("partition"):
            words += ["PARTITION", partition]
            words += ["SHARDS", str(len(info["shards"]))] if partition == "hash" else []
        try:
            create_keyspace(send, wanted.decode(), *words, mark=mark)
        except CommandError as error:
            target.limits.close_keyspace(wanted, f"create its keyspace on the destination first: {error}")
        else:
            target.limits.add_keyspace(wanted, mode.decode())


def select_stores(servers: SourceServers, target: Target) -> list[str]:
    """Copy the source's etcd stores if the destination takes them. Otherwise describe what is left out."""
    found = servers.find_stores()
    if not (servers.is_comity and target.takes_stores):
        return [*map(describe, found)]
    unreserved = unreserved_stores(servers.connection(servers.masters[0]).call, target.limits.stores)
    if found:
        servers.read_stores(found)
    if found or unreserved:
        target.copy_stores([*found, *unreserved])
    return []


def existing_databases(keyspaces: Any) -> set[int]:
    """Return the databases that exist, with or without keys, given the reply to KEYSPACE LIST."""
    if is_error(keyspaces):
        raise keyspaces
    return {_database_of(name) for name, *_ in keyspaces}


def keyspace_scans(servers: SourceServers, database: int, match: bytes) -> list[tuple[Address, bytes]]:
    """Return the nodes and patterns to scan, in addition to `match` on the master.

    A node lists only its own keys of a `gossip` keyspace, and a store only for a pattern that names it.
    """
    source = servers.connection(entry := servers.masters[0])
    addresses = decode_status(_call(source, b"COMITY.STATUS")).addresses.values()
    nodes = [parse_address(node.redis, entry[0]) for node in addresses if node.redis]
    scans = [(entry, name + b":*") for name in servers.stores if not database]
    for name, mode, _, _ in _call(source, b"KEYSPACE", b"LIST"):
        is_named = name != b"default" and not name.startswith(DATABASE_PREFIX)
        if _database_of(name) != database or (is_named and keyspace_of_pattern(match) not in (None, name)):
            continue
        if len(nodes) > 1 and mode == b"gossip":
            scans += [(node, name + b":*" if is_named else match) for node in nodes]
    return scans


def _database_of(name: bytes) -> int:
    """Return the number of the database that holds the keyspace `name`."""
    return int(name.removeprefix(DATABASE_PREFIX)) if name.startswith(DATABASE_PREFIX) else 0


def _name_on_target(name: bytes, target: Target) -> bytes | None:
    """Return the name of the keyspace to create for one of the source's, or None."""
    number = target.database_for(_database_of(name))
    if name.startswith(DATABASE_PREFIX):
        return DATABASE_PREFIX + b"%d" % number if number else None
    is_selected = name != b"default" and keyspace_of_pattern(target.match) in (None, name)
    return name if number == 0 and is_selected else None


def _call(source: BulkConnection, *args: bytes) -> Any:
    """Send a command and return its reply. Raise an error reply."""
    reply = source.call(*args)
    if is_error(reply):
        raise reply
    return reply
