"""While reads are frequent, a leader asks only its fastest quorum to confirm them."""

import pytest
from tests.support.protocols.cluster import MS
from tests.support.protocols.raft_cluster import Cluster, sent

from comity.protocols.raft.messages import Heartbeat
from comity.protocols.raft.read_quorum import FALLBACK_NS, FREQUENT_ROUNDS
from comity.replica import ReadAt, RemoveMember


def cluster_after_reads(size=3, interval_ns=MS):
    cluster = Cluster(size)
    cluster.elect(1)
    for _ in range(FREQUENT_ROUNDS + 2):
        cluster.run(interval_ns)
        asked_followers(cluster)
    return cluster


def asked_followers(cluster):
    """Complete a read at the leader, and return the followers that got its heartbeat."""
    request = cluster.read(1)
    asked = [number for number in range(2, 6) if sent(cluster, Heartbeat, 1, number)]
    cluster.settle()
    assert isinstance(cluster.outcome(1, request), ReadAt)
    return asked


@pytest.mark.parametrize(("size", "expected"), [(3, 1), (5, 2)])
def test_frequent_reads_ask_only_a_quorum(size, expected):
    cluster = cluster_after_reads(size)
    assert len(asked_followers(cluster)) == expected
    assert cluster[1].deadline_ns == cluster[1].rounds.deadline_ns
    cluster.check()


def test_rare_reads_ask_all_followers():
    assert asked_followers(cluster_after_reads(interval_ns=20 * MS)) == [2, 3]


def test_read_falls_back_to_other_follower_when_selected_one_has_crashed():
    cluster = cluster_after_reads()
    (selected,) = asked_followers(cluster)
    cluster.crash(selected)
    request = cluster.read(1)
    cluster.settle()
    assert cluster.outcome(1, request) is None
    cluster.run(FALLBACK_NS)
    assert isinstance(cluster.outcome(1, request), ReadAt)
    assert asked_followers(cluster) == [5 - selected]
    cluster.check()


def test_isolated_leader_with_selected_quorum_serves_no_read():
    cluster = cluster_after_reads()
    cluster.partition([1], [2, 3])
    request = cluster.read(1)
    cluster.run(4000 * MS)
    assert not isinstance(cluster.outcome(1, request), ReadAt)
    cluster.check()


def test_read_is_not_delayed_after_selected_follower_is_removed():
    cluster = cluster_after_reads()
    (selected,) = asked_followers(cluster)
    cluster.administer(1, RemoveMember(selected))
    cluster.settle()
    assert asked_followers(cluster) == [5 - selected]
    cluster.check()
