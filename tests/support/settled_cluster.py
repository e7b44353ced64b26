"""An in-memory cluster that has elected a leader and chosen its format."""

from tests.support.memory_cluster import Cluster

from comity.formats.versions import SUPPORTED


def settled_cluster(cluster: Cluster) -> Cluster:
    """Complete the peer handshakes, and run the cluster until it has a leader and uses the newest format."""
    for one, host in cluster.hosts.items():
        for other in cluster.hosts.keys() - {one}:
            assert host.peers.on_handshake(other, "", 1, "", SUPPORTED) == ""
    cluster.elect()
    cluster.run(1000)
    assert cluster.hosts[1].context.format == SUPPORTED.newest
    return cluster
