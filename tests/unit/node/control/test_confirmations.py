"""A change that a member cannot confirm is reported as stored, with the name of that member."""

import random

import pytest
from tests.support.bad_nodes import BALLAST, SLOW_TRANSFERS
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.node.runtime.config import NodeLimits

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


@pytest.mark.slow
@pytest.mark.parametrize("first", [SET_USER, ("PING",)], ids=["with users", "without users"])
def test_keyspace_change_names_the_node_that_answers_but_is_far_behind(first) -> None:
    cluster = settled_cluster(Cluster(bounds=NodeLimits(**SLOW_TRANSFERS)))
    leader = cluster.elect()
    follower, behind = sorted(cluster.hosts.keys() - {leader})
    assert cluster.call(leader, ("KEYSPACE", "CREATE", "carts"), within_ms=3000) == b"+OK\r\n"
    assert cluster.call(leader, first, within_ms=3000).startswith(b"+")
    cluster.run(3000)
    cluster.kill(behind)
    rng = random.Random(1)
    for _ in range(3):
        for key, size in BALLAST.items():
            assert cluster.call(leader, ("SET", key, rng.randbytes(size)), within_ms=3000) == b"+OK\r\n"
        cluster.run(2000)
    cluster.start(behind)
    cluster.run(3000)
    for node, level in (follower, "eventual"), (leader, "linearizable"):
        reply = cluster.call(node, ("KEYSPACE", "ALTER", "carts", "CONSISTENCY", level), within_ms=6000)
        assert b"is stored, but not confirmed by node %d, where" % behind in reply


def test_change_that_was_not_committed_is_not_reported_as_stored() -> None:
    cluster, leader, follower, absent = cluster_and_roles()
    assert cluster.call(leader, ("KEYSPACE", "CREATE", "carts"), within_ms=3000) == b"+OK\r\n"
    del cluster.hosts[follower], cluster.hosts[absent]
    reply = cluster.call(leader, ("KEYSPACE", "ALTER", "carts", "CONSISTENCY", "eventual"), within_ms=4000)
    assert reply.startswith((b"-INDETERMINATE", b"-CLUSTERDOWN"))
    assert b"stored" not in reply


@pytest.mark.slow
@pytest.mark.parametrize("has_key", [False, True], ids=["first token", "later token"])
def test_token_is_issued_while_users_keep_changing_beside_a_hung_node(has_key: bool) -> None:
    cluster = settled_cluster(Cluster())
    leader = cluster.elect()
    follower, absent = sorted(cluster.hosts.keys() - {leader})
    issue = ("COMITY.TOKEN", "ISSUE", "shop", 60)
    assert cluster.call(leader, (*SET_USER, "resetpass", ">secret"), within_ms=3000) == b"+OK\r\n"
    if has_key:
        assert cluster.call(leader, issue, within_ms=3000).startswith(b"*2")
    del cluster.hosts[absent]
    connection = cluster.connect(follower)
    for second in range(6):
        cluster.send(leader, cluster.connect(leader), ("ACL", "SETUSER", f"user{second}"))
        cluster.run(100)
        if second == 0:
            cluster.send(follower, connection, issue)
        cluster.run(900)
        if reply := cluster.received(follower, connection):
            break
    assert reply.startswith(b"*2"), reply
    assert second >= 2, "the hung node's lease must expire first"
    assert cluster.call(leader, ("AUTH", "shop", reply.split(b"\r\n")[2])) == b"+OK\r\n"
