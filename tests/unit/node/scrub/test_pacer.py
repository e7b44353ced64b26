"""The scrub hurries only while the cluster has no clients."""

import pytest
from tests.support.scrubbing_cluster import ScrubbingCluster
from tests.support.settled_cluster import settled_cluster

from comity.node.scrub import pacer


@pytest.mark.parametrize(("reads", "factor"), [(0, pacer.IDLE_PAUSE_FACTOR), (10, pacer.PAUSE_FACTOR)])
def test_follower_without_clients_is_throttled_while_it_confirms_the_leaders_reads(reads, factor):
    cluster = settled_cluster(ScrubbingCluster(3))
    leader = cluster.hosts[1].default.core.leader
    connection, follower = cluster.connect(leader), cluster.hosts[leader % 3 + 1].scrubber._pacer
    for _ in range(60):
        for _ in range(reads):
            cluster.send(leader, connection, ("GET", "key"))
            cluster.run(1)
        cluster.run(10 - reads)
        found = follower._pause_factor()
    assert found == factor
