"""A change that a member cannot confirm is reported as stored, with the name of that member."""

from __future__ import annotations

import pytest
from tests.support.memory_cluster import Cluster

from comity.node import NodeLimits

SET_USER = ("ACL", "SETUSER", "shop", "on", "nopass")


def cluster_and_roles() -> tuple[Cluster, int, int, int]:
    cluster = Cluster(bounds=NodeLimits(request_deadline_ns=2_500_000_000))
    leader = cluster.elect()
    follower, absent = sorted(cluster.hosts.keys() - {leader})
    return cluster, leader, follower, absent


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_hung", [False, True], ids=["killed", "hung"])
def test_user_change_without_one_node_is_stored_and_names_only_that_node(is_hung: bool) -> None:
    cluster, leader, follower, absent = cluster_and_roles()
    if is_hung:
        del cluster.hosts[absent]  # Its connections stay open.
    else:
        cluster.kill(absent)
    expected = b"-INDETERMINATE user 'shop' is stored, but not confirmed by node %d, where" % absent
    for node in (follower, leader):  # The second request finds the user stored already.
        assert cluster.call(node, SET_USER, within_ms=3000).startswith(expected)
    cluster.start(absent)
    assert cluster.call(follower, SET_USER, within_ms=3000) == b"+OK\r\n"


@pytest.mark.slow
def test_keyspace_change_through_a_follower_names_the_hung_node() -> None:
    cluster, _, follower, absent = cluster_and_roles()
    assert cluster.call(follower, ("KEYSPACE", "CREATE", "carts"), within_ms=3000) == b"+OK\r\n"
    del cluster.hosts[absent]
    reply = cluster.call(follower, ("KEYSPACE", "ALTER", "carts", "CONSISTENCY", "eventual"), within_ms=3000)
    assert b"is stored, but not confirmed by node %d, where" % absent in reply


def test_change_that_was_not_committed_is_not_reported_as_stored() -> None:
    cluster, leader, follower, absent = cluster_and_roles()
    assert cluster.call(leader, ("KEYSPACE", "CREATE", "carts"), within_ms=3000) == b"+OK\r\n"
    del cluster.hosts[follower], cluster.hosts[absent]
    reply = cluster.call(leader, ("KEYSPACE", "ALTER", "carts", "CONSISTENCY", "eventual"), within_ms=4000)
    assert reply.startswith((b"-INDETERMINATE", b"-CLUSTERDOWN"))
    assert b"stored" not in reply
