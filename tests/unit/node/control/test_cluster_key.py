"""The cluster key, which authenticates peers, is chosen once and is the same on all nodes."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.keyspaces.creation import KeyspaceSpec

PROPOSALS = {1: "one's", 2: "two's", 3: "three's"}


def test_all_nodes_adopt_the_key_of_the_first_leader() -> None:
    cluster = Cluster(3, proposals=PROPOSALS)
    leader = cluster.elect()
    cluster.run(100)
    assert cluster.cluster_keys == dict.fromkeys((1, 2, 3), PROPOSALS[leader])


def test_key_survives_a_leader_change_and_a_restart() -> None:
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
    assert {host.metadata_group.catalogue.cluster_key for host in cluster.hosts.values()} == {
        PROPOSALS[first]
    }


@pytest.mark.slow
def test_key_and_static_keyspaces_proposed_together_are_all_committed() -> None:
    specs: tuple[KeyspaceSpec, ...] = (KeyspaceSpec(name="a"), KeyspaceSpec(name="b", replication="gossip"))
    cluster = Cluster(3, proposals=PROPOSALS, wanted=dict.fromkeys(PROPOSALS, specs))
    leader = cluster.elect()
    cluster.run(3000)
    catalogue = cluster.hosts[leader].metadata_group.catalogue
    assert catalogue.cluster_key == PROPOSALS[leader]
    assert {keyspace.state for keyspace in catalogue.keyspaces.values()} == {"active"}
    assert set(catalogue.keyspaces) == {"a", "b"}


def test_no_key_is_chosen_if_none_is_proposed() -> None:
    cluster = Cluster(3)
    cluster.elect()
    cluster.run(1500)
    assert cluster.cluster_keys == {}
