"""What the destination of an import can store."""

from __future__ import annotations

from comity.ops.importer.connection import BulkConnection, Command, is_error
from comity.store.command_table import TABLE
from comity.store.limits import MAX_STRING_BYTES
from comity.store.types.bloom_filters.scalable import MAX_LEADERLESS_BYTES
from comity.store.types.bloom_filters.transfer import declared_bytes
from comity.store.types.registry import TYPE_BY_GROUP, open_payload

MAX_VALUE_BYTES_BY_MODE = {"paxos": 16 << 20, "quorum": 16 << 20, "gossip": 4 << 20}
"""The fixed value size limits of the paxos, quorum and gossip modes."""
WRITES_BY_MODE = {
    "quorum": {b"SET", b"DEL"},
    "gossip": {b"SET", b"DEL", b"HSET", b"SADD", b"ZADD", b"PEXPIREAT"},
}
"""The commands that can rebuild a value, for the replication modes that do not support RESTORE."""


def _feature(command: Command) -> str:
    """Name the kind of data that a rebuilding command writes."""
    if command[0] == b"RESTORE":
        return open_payload(command[3])[0].plural
    return "field TTLs" if command[0] == b"HPEXPIREAT" else TYPE_BY_GROUP[TABLE[command[0]].group].plural


class TargetLimits:
    """The limits and keyspaces of the destination, as it reports them."""

    def __init__(self, connection: BulkConnection) -> None:
        self._connection = connection
        self.is_comity = "comity_version" in connection.info(b"server")
        self.argument_bytes = int(connection.setting(b"proto-max-bulk-len") or 0) or MAX_STRING_BYTES
        """The size limit of one argument (`proto-max-bulk-len`)."""
        self._modes: dict[bytes, str] = {}
        """The replication mode of each keyspace. It is "" for one that could not be created."""
        self._closed: dict[bytes, str] = {}
        """The keyspaces whose keys are all rejected, each with the reason."""
        rows = connection.call(b"KEYSPACE", b"LIST") if self.is_comity else []
        for name, mode, _, state in [] if is_error(rows) else rows:
            self.add_keyspace(name, mode.decode())
            if state == b"signed":
                self.close_keyspace(name, "its keyspace accepts only signed writes")

    def has_keyspace(self, name: bytes) -> bool:
        """Return whether the destination has a keyspace."""
        return name in self._modes

    def add_keyspace(self, name: bytes, mode: str) -> None:
        """Record a keyspace and its replication mode."""
        self._modes[name] = mode

    def close_keyspace(self, name: bytes, reason: str) -> None:
        """Make every key of a keyspace a rejection."""
        self._modes.setdefault(name, "")
        self._closed[name] = reason

    def keyspace_of(self, database: int, key: bytes) -> bytes:
        """Return the name of the keyspace that stores a key."""
        if database:
            return b":db%d" % database
        name, colon, _ = key.partition(b":")
        return name if colon and name in self._modes else b"default"

    def supports_restore(self, keyspace: bytes) -> bool:
        """Return whether a keyspace accepts RESTORE."""
        return self._modes.get(keyspace) not in WRITES_BY_MODE

    def objection(self, keyspace: bytes, command: Command, value_bytes: int) -> str:
        """Return why a keyspace cannot take a command that brings a value to `value_bytes`, or ""."""
        if keyspace in self._closed:
            return self._closed[keyspace]
        mode = self._modes.get(keyspace, "")
        if mode in WRITES_BY_MODE and command[0] not in WRITES_BY_MODE[mode]:
            return f"a {mode} keyspace cannot store {_feature(command)}"
        if value_bytes > MAX_VALUE_BYTES_BY_MODE.get(mode, value_bytes):
            return (
                f"value too large: the limit in a {mode} keyspace is {MAX_VALUE_BYTES_BY_MODE[mode]:,} bytes"
            )
        if mode in ("paxos", "engine") and declared_bytes(command) > MAX_LEADERLESS_BYTES:
            return f"Bloom filter too large: the limit in {mode} keyspaces is {MAX_LEADERLESS_BYTES:,} bytes"
        if value_bytes > self.argument_bytes and (size := max(map(len, command))) > self.argument_bytes:
            return f"value too large: {size:,} bytes (proto-max-bulk-len is {self.argument_bytes:,})"
        return ""

    def memory_bytes(self, keyspace: bytes) -> int:
        """Return the `maxmemory` of a keyspace, or 0 if it has none."""
        name = b"maxmemory" if keyspace == b"default" or not self.is_comity else keyspace + b":maxmemory"
        return int(self._connection.setting(name) or 0)

    def evicted_keys(self) -> int:
        """Return the number of keys that the destination has evicted since it started."""
        return int(self._connection.info(b"stats").get("evicted_keys", 0))
