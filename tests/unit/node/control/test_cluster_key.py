"""The key that nodes show one another: one for all, whoever led when, and for good."""

from __future__ import annotations

from tests.support.memory_cluster import Cluster

from comity.keyspaces.creation import KeyspaceSpec

PROPOSALS = {1: "one's", 2: "two's", 3: "three's"}


def test_all_nodes_are_told_the_key_that_the_first_leader_proposed() -> None:
    cluster = Cluster(3, proposals=PROPOSALS)
    leader = cluster.elect()
    cluster.run(100)
    assert cluster.cluster_keys == dict.fromkeys((1, 2, 3), PROPOSALS[leader])


def test_a_later_leader_and_a_restart_change_nothing() -> None:
    cluster = Cluster(3, proposals=PROPOSALS)
    first = cluster.elect()
    cluster.run(100)
    cluster.kill(first)
    cluster.cluster_keys.clear()
    assert cluster.elect() != first
    cluster.run(1500)
    cluster.start(first)
    cluster.run(500)
    assert cluster.cluster_keys == {first: PROPOSALS[first]}
    assert {host.control.catalogue.cluster_key for host in cluster.hosts.values()} == {PROPOSALS[first]}


def test_a_key_and_keyspaces_that_are_wanted_at_the_same_time_are_both_had() -> None:
    wishes: tuple[KeyspaceSpec, ...] = (KeyspaceSpec(name="a"), KeyspaceSpec(name="b", replication="gossip"))
    cluster = Cluster(3, proposals=PROPOSALS, wanted=dict.fromkeys(PROPOSALS, wishes))
    leader = cluster.elect()
    cluster.run(3000)
    catalogue = cluster.hosts[leader].control.catalogue
    assert catalogue.cluster_key == PROPOSALS[leader]
    assert {keyspace.state for keyspace in catalogue.keyspaces.values()} == {"active"}
    assert set(catalogue.keyspaces) == {"a", "b"}


def test_nobody_decides_on_a_key_where_none_is_proposed() -> None:
    cluster = Cluster(3)
    cluster.elect()
    cluster.run(1500)
    assert cluster.cluster_keys == {}
