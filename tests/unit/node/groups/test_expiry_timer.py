"""An idle leader expires keys on time, and reclaims many of them in few replication rounds."""

import pytest
from tests.support.memory_cluster import Cluster


@pytest.mark.slow
def test_mass_expiry_reclaims_more_than_one_entry_per_wal_write():
    cluster = Cluster()
    leader = cluster.elect()
    host = cluster.hosts[leader]
    cluster.call(leader, *[("SET", key, "v", "PX", 100) for key in range(4096)])
    cluster.run(50)
    machine = host.default.machine
    assert machine.context.keys == 4096
    writes, entries = host.wal.frames_written, machine.applied
    cluster.run(100)
    assert machine.context.keys == 0
    assert 4 * (host.wal.frames_written - writes) < machine.applied - entries


def test_follower_of_an_idle_keyspace_stops_returning_a_key_when_it_expires():
    cluster = Cluster()
    leader = cluster.elect()
    for ttl_ms in range(20, 120, 17):
        cluster.call(leader, ("SET", "k", "v", "PX", ttl_ms))
        cluster.run(ttl_ms + 1)
        assert cluster.call(leader % 3 + 1, ("GET", "k")) == b"$-1\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("is_leader", [False, True])
def test_replica_without_a_quorum_returns_an_expired_key_until_it_has_one(is_leader):
    cluster = Cluster()
    leader = cluster.elect()
    node = leader if is_leader else leader % 3 + 1
    cluster.call(leader, ("SET", "k", "v", "PX", 500))
    cluster.run(200)
    others = sorted({1, 2, 3} - {node})
    for other in others:
        cluster.kill(other)
    cluster.run(5000)
    read = ("COMITY.CONSISTENCY", "eventual"), ("GET", "k")
    assert cluster.call(node, *read) == b"+OK\r\n$1\r\nv\r\n"
    cluster.start(others[0])
    cluster.run(3000)
    assert cluster.call(node, *read) == b"+OK\r\n$-1\r\n"
