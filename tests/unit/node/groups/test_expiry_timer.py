"""An idle leader expires keys in few replication rounds."""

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
