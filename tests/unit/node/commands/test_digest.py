"""COMITY.DIGEST finds a keyspace by its name, whatever its groups are called."""

import json

import pytest
from tests.support.memory_client import Client, started


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("name", "database"), [("k", 0), (":db1", 1)])
def test_digest_finds_a_keyspace_after_a_migration(name: str, database: int) -> None:
    cluster = started()
    client = Client(cluster, database=database)
    assert client.pipeline("KEYSPACE CREATE k", "SET k:1 1") == [b"OK", b"OK"]
    assert client(f"KEYSPACE ALTER {name} REPLICATION chain") == b"OK"
    cluster.run(1000)
    before = client(f"COMITY.DIGEST {name}")
    assert client("SET k:1 2") == b"OK"
    after = client(f"COMITY.DIGEST {name}")
    assert after[0] > before[0]
    assert after[1] != before[1]


@pytest.mark.slow
def test_digest_of_a_split_keyspace_needs_the_name_of_a_shard() -> None:
    client = Client(started())
    assert client("KEYSPACE CREATE k") == client("KEYSPACE ALTER k SHARDS 2") == b"OK"
    client.cluster.run(1000)
    assert "several shards" in client("COMITY.DIGEST k")
    shard = json.loads(client("KEYSPACE INFO k"))["shards"][0]["name"]
    assert len(client(f"COMITY.DIGEST {shard}")[1]) == 64
    assert client("COMITY.DIGEST other") == "ERR no such keyspace"
