"""A node that crashes right after a keyspace drop restarts with a catalogue that still lists it."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.runtime.config import NodeLimits

BOUNDS = NodeLimits(segment_bytes=4 << 10, log_bytes=64 << 10, flush_interval_ns=50_000_000)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["raft", "chain", "primary-backup"])
def test_dropped_data_is_kept_until_the_new_catalogue_is_durable(kind: str) -> None:
    cluster = Cluster(3, bounds=BOUNDS)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", kind), within_ms=2000) == b"+OK\r\n"
    cluster.run(1000)
    for number in range(40):
        assert cluster.call(1, ("SET", f"k:{number}", "x" * 50_000), within_ms=1000) == b"+OK\r\n"
    cluster.run(200)
    number = cluster.hosts[1].metadata_group.catalogue.groups_of("k")[0].number
    bases = {node: host.router.replicas[number].core.log.base for node, host in cluster.hosts.items()}
    assert any(bases.values()), "nothing was compacted"
    cluster.send(1, cluster.connect(1), ("KEYSPACE", "DROP", "k", "DELETE"))
    deadline_ms = cluster.wall_ms + 5000
    while any(number in host.router.replicas for host in cluster.hosts.values()):
        assert cluster.wall_ms < deadline_ms, "the group is not removed"
        cluster.run(1)
    kept = dict(cluster.engines)  # The crash loses none of the engine's writes.
    for node in (1, 2, 3):
        cluster.kill(node)
    cluster.engines = kept
    for node in (1, 2, 3):
        cluster.start(node)
    cluster.elect()
    cluster.run(1000)
    for host in cluster.hosts.values():
        assert not host.metadata_group.catalogue.has_keyspace("k")
        assert not host.factory.has_stored_data(number)
