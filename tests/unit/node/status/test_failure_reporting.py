"""The loss of a leader, a peer or the quorum is logged and counted once."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.observe.log import level_of


@pytest.mark.slow
def test_lost_leader_peer_and_quorum_are_logged_and_counted() -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    other, last = (node for node in cluster.hosts if node != leader)
    cluster.notes.clear()
    cluster.kill(leader)
    cluster.elect()
    events = [event for node, event, _ in cluster.notes if node == last]
    assert events.count("peer lost") == events.count("keyspace has no leader") == 1
    assert events.index("keyspace has no leader") < events.index("keyspace has a leader")
    assert "quorum lost" not in events
    cluster.kill(other)
    lost = {event: fields for node, event, fields in cluster.notes if node == last}
    assert lost["quorum lost"] == {"voters": [1, 2, 3], "missing": sorted((leader, other))}
    assert all(
        level_of(event) == "warning" for event in ("peer lost", "quorum lost", "keyspace has no leader")
    )
    metrics = cluster.hosts[last].metrics
    assert (metrics.peers_lost, metrics.quorums_lost) == (2, 1)
    cluster.start(other)
    cluster.elect()
    assert cluster.hosts[last].peers.has_quorum
    assert cluster.notes[-1][1] != "quorum lost"


@pytest.mark.slow
def test_leader_logs_once_that_a_connected_peer_fell_silent_and_came_back() -> None:
    def logged() -> list[tuple[int, str, object]]:
        return [(node, event, fields["peer"]) for node, event, fields in cluster.notes if event in names]

    cluster, names = Cluster(3), ("peer silent", "peer answers again")
    leader = cluster.elect()
    follower = leader % 3 + 1
    for host in cluster.hosts.values():
        host.alerts.start()
    cluster.run(11_000)
    assert logged() == []
    cluster.cut = {link for other in cluster.hosts for link in ((follower, other), (other, follower))}
    cluster.run(15_000)
    assert logged() == [(leader, "peer silent", follower)]
    cluster.cut = set()
    cluster.run(11_000)
    assert logged()[1:] == [(leader, "peer answers again", follower)]
