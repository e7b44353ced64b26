"""The backup, restore and recover commands on real nodes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from tests.support.backup_commands import typed
from tests.support.real_nodes import RespConnection
from tests.support.waiting import until

import comity
from comity.backup.errors import format_time
from comity.chaos.cluster import Cluster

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


def each_of(call: Any, commands: Any, name: str, count: int) -> list[Any]:
    found = [call(*(str(word).format(f"{name}:") for word in words)) for words in list(commands)[:count]]
    assert not any(isinstance(reply, str) for reply in found), found
    return found


def looked_at(call: Any) -> dict[str, Any]:
    return {name: each_of(call, VALUES.values(), name, count) for name, (_, count) in KEYSPACES.items()}


@pytest.mark.slow
def test_backup_and_survivor_recovery_restore_every_mode_and_type(
    tmp_path: Path,
) -> None:
    (tmp_path / "key").write_text("ab" * 32)
    place = ((tmp_path / "backup").as_uri(), "--encryption-key", f"file:{tmp_path / 'key'}")
    with Cluster(3) as cluster:
        cluster.start()
        survivor = cluster.node(1)
        url, talk = ("--url", survivor.endpoint.redis_address), RespConnection(survivor.endpoint.redis_port)
        for name, (words, count) in KEYSPACES.items():
            assert talk("KEYSPACE", "CREATE", name, *words.split()) == b"OK"
            until("it is there", lambda: all(row[3] == b"active" for row in talk("KEYSPACE", "LIST")))
            each_of(talk, VALUES, name, count)
        wanted = looked_at(talk)
        assert "recovery points start at" in typed("backup", "start", *place, *url, "--spool", tmp_path)
        try:
            before = format_time(json.loads(typed("backup", "status", *url, "--json"))["newest_ms"])
            talk("SET", "later", "1")
            token = talk("COMITY.SESSION")
        finally:
            typed("backup", "stop", *url)
        assert json.loads(typed("backup", "verify", *place, "--json"))["keys"]["default"] == 1

        typed("restore", *place, "--at", before, "--data", tmp_path / "new")
        with comity.open(str(tmp_path / "new" / "node-1")) as store:
            assert looked_at(store.execute) == wanted
            # The token is newer than the restore point, but must not block reads.
            store.execute("COMITY.SESSION", token)
            assert store.execute("COMITY.AT", "session", "GET", "later") is None

        typed("restore", *place, *url, "--keyspace", "orders", "--as", "old")
        assert each_of(talk, VALUES.values(), "old", 8) == wanted["orders"]
        talk.close()

        survivor.kill()
        assert "are a quorum" in typed("recover", "--data", survivor.data, "--yes", code=2)
        for node in cluster.nodes[1:]:
            node.kill()
        assert "may be lost" in typed("recover", "--data", survivor.data, code=1)
        typed("recover", "--data", survivor.data, "--yes")
        assert "recovered without nodes 2, 3" in typed("audit", "show", survivor.data / "audit")
        for node in cluster.nodes:  # The lost nodes return and must be rejected as non-members.
            node.start()
        cluster.wait_ready(nodes=[survivor])
        until("they are refused", lambda: "has a different cluster key" in survivor.tail(100))
        talk = RespConnection(survivor.endpoint.redis_port)
        assert looked_at(talk) == wanted
        assert talk("INCR", "later") == 2
        talk.close()
