"""A keyspace whose drop has begun stays dropped, whatever other command overlaps the drop."""

import pytest
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize(
    ("mode", "drop", "rival"),
    [
        ("raft", "DELETE", "ALTER k REPLICATION gossip"),
        ("raft", "DELETE", "ALTER k CONSISTENCY eventual"),
        ("raft", "DELETE", "ALTER k FORCE"),
        ("raft", "DELETE", "DROP k KEEP"),
        ("raft", "KEEP", "ALTER k SHARDS 2"),
        ("gossip", "KEEP", "ALTER k REPLICATION chain"),
    ],
)
@pytest.mark.parametrize("delay_ms", [0, 4])
def test_overlapping_command_does_not_undo_a_drop(mode, drop, rival, delay_ms):
    cluster = settled_cluster(Cluster(3))
    admin, other = Client(cluster), Client(cluster)
    assert admin.pipeline(f"KEYSPACE CREATE k REPLICATION {mode}", "SET k:a old") == [OK, OK]
    admin.send(f"KEYSPACE DROP k {drop}")
    cluster.run(delay_ms)
    other.send(f"KEYSPACE {rival}")
    assert admin.receive(within_ms=6000) == [OK]
    cluster.run(3000)
    assert b"k" not in [name for name, *_ in admin("KEYSPACE LIST")]
    assert admin("GET k:a") == (b"old" if drop == "KEEP" else None)
