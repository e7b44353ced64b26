"""Values of every type, in a keyspace of every mode, for the tests of restores."""

from typing import Any

VALUES = {
    ("SET", "{}string", "x", "PXAT", 4 * 10**12): ("PEXPIRETIME", "{}string"),
    ("HSET", "{}hash", *range(2000)): ("HGETALL", "{}hash"),
    ("SADD", "{}set", *range(300)): ("SMEMBERS", "{}set"),
    ("ZADD", "{}sorted", 1.5, "a", 2, "b"): ("ZRANGE", "{}sorted", 0, -1, "WITHSCORES"),
    ("HPEXPIREAT", "{}hash", 4 * 10**12, "FIELDS", 1, 2): ("HPEXPIRETIME", "{}hash", "FIELDS", 2, 2, 4),
    ("RPUSH", "{}list", *range(1000)): ("LRANGE", "{}list", 0, -1),
    ("XADD", "{}stream", "1-1", "a", "b"): ("XRANGE", "{}stream", "-", "+"),
    ("XGROUP", "CREATE", "{}stream", "readers", 0): ("XINFO", "GROUPS", "{}stream"),
}
"""Maps each command that writes a value to the command that reads it back."""
KEYSPACES = {
    "orders": ("PARTITION hash SHARDS 3", 8),
    "sorted": ("REPLICATION chain PARTITION range", 8),
    "primary": ("REPLICATION primary-backup", 8),
    "paxos": ("REPLICATION paxos", 4),
    "gossip": ("REPLICATION gossip", 4),
    "quorum": ("REPLICATION quorum OPTION n 3 OPTION r 2 OPTION w 2", 1),
}
"""Per keyspace: its creation options, and how many of the first `VALUES` it supports."""


def run_each(call: Any, commands: Any, name: str, count: int) -> list[Any]:
    found = [call(*(str(word).format(f"{name}:") for word in words)) for words in list(commands)[:count]]
    assert not any(isinstance(reply, str) for reply in found), found
    return found


def read_all(call: Any) -> dict[str, Any]:
    return {name: run_each(call, VALUES.values(), name, count) for name, (_, count) in KEYSPACES.items()}
