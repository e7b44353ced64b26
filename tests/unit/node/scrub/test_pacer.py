"""The scrub hurries only while the cluster has no clients."""

import pytest
from tests.support.scrubbing_cluster import ScrubbingCluster
from tests.support.settled_cluster import settled_cluster

from comity.node.scrub import pacer


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("reads", "factor"), [(0, pacer.IDLE_PAUSE_FACTOR), (1, pacer.PAUSE_FACTOR)])
def test_follower_without_clients_is_throttled_while_the_leader_has_some(reads, factor):
    cluster = settled_cluster(ScrubbingCluster(3))
    leader = cluster.hosts[1].default.core.leader
    connection, follower = cluster.connect(leader), cluster.hosts[leader % 3 + 1].scrubber._pacer
    follower._is_active = True  # It starts no slice, so the comparison never ends.
    cluster.call(leader, ("COMITY.SCRUB", "START"))
    for _ in range(200):
        cluster.send(leader, connection, *[("GET", "key")] * reads)
        cluster.run(10)
        found = follower._pause_factor()
    assert found == factor
