"""A dropped database can be used again while its old groups wait for their removal."""

import pytest
from tests.support.memory_client import OK, Client, started


@pytest.mark.slow
def test_dropped_database_takes_writes_while_its_shards_keep_an_abandoned_outcome():
    cluster = started(1)
    assert (
        Client(cluster, database=1).pipeline("KEYSPACE CREATE :db1 SHARDS 3", "MSET a 1 b 2 c 3 d 4")
        == [OK] * 2
    )
    cluster.run(20)
    cluster.kill(1)
    cluster.start(1)
    cluster.run(500)
    client, metadata = Client(cluster, database=1), cluster.hosts[1].metadata_group
    assert client("KEYSPACE DROP :db1 DELETE") == OK
    assert client.pipeline("SET new v", "KEYS *") == [OK, [b"new"]]
    assert ":db1" in metadata.catalogue.migrations
    assert [b":db1", b"active"] in [row[::3] for row in client("KEYSPACE LIST")]
    # A second drop must not take the progress of the first for its own.
    is_dropped = client("KEYSPACE DROP :db1 DELETE", within_ms=10_000) == OK
    assert client("EXISTS new") == (not is_dropped)
    cluster.run(32_000)
    assert metadata.catalogue.migrations == metadata.catalogue.keyspaces == {}


@pytest.mark.slow
def test_creation_during_the_removal_of_old_shards_does_not_claim_that_the_keyspace_exists():
    cluster = started(1)
    assert Client(cluster).pipeline("KEYSPACE CREATE k SHARDS 3", "MSET k:a 1 k:b 2 k:c 3 k:d 4") == [OK] * 2
    cluster.run(20)
    cluster.kill(1)
    cluster.start(1)
    cluster.run(500)
    client = Client(cluster)
    assert client("KEYSPACE DROP k DELETE") == OK
    assert "still being removed" in client("KEYSPACE CREATE k")
    cluster.run(32_000)
    assert client("KEYSPACE CREATE k") == OK
