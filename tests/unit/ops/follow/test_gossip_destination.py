"""A follower's destination with a gossip keyspace, whose replicas have different keys."""

from contextlib import closing

import pytest
from msgspec.structs import replace
from tests.support.local_source import LocalSource
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import Cluster

from comity.ops.follow.follower import Follower
from comity.ops.transfer.target import Target
from comity.replica import Member

pytestmark = pytest.mark.slow
ISOLATED = {(3, 1), (3, 2), (1, 3), (2, 3)}


class AddressedCluster(Cluster):
    """Node N has the Redis port N."""

    name = "destination"

    def configured(self, config):
        members = tuple(Member(each.node, each.peer, f"host:{each.node}") for each in config.members)
        return replace(config, members=members, directory=f"{self.name}-{config.node}")


class OtherCluster(AddressedCluster):
    name = "other"


def with_gossip(kind, keyspace):
    cluster = kind()
    assert Client(cluster, cluster.elect())(f"KEYSPACE CREATE {keyspace} REPLICATION gossip") == OK
    cluster.run(1000)
    return cluster


@pytest.fixture
def follow(tmp_path):
    """A function that makes a first copy of one key through node 1, and returns the follower and report."""

    def start():
        targets.append(Target([{"host": "host", "port": port} for port in (1, 2)], waiting=lambda _: None))
        follower = Follower(source, targets[0])
        follower.turn(0)
        return follower, targets[0].report

    targets = []
    with closing(LocalSource(tmp_path / "copy")) as source:
        source.write("SET", "g:kept", 1)
        yield start
        targets[0].close()


def stray_key_on_node_3(cluster, database=0):
    cluster.cut = set(ISOLATED)
    assert Client(cluster, 3, database)("SET g:stray 1") == OK


@pytest.mark.parametrize(("keyspace", "database"), [("g", 0), (":db2", 2)])
def test_key_that_only_another_replica_has_is_deleted(clusters, follow, keyspace, database):
    cluster = with_gossip(AddressedCluster, keyspace)
    clusters.update(dict.fromkeys((1, 2, 3), cluster))
    stray_key_on_node_3(cluster, database)
    _, report = follow()
    cluster.cut.clear()
    cluster.run(3000)
    assert list(report.rejections()) == []
    for node in (1, 2, 3):
        assert (Client(cluster, node, database)("GET g:stray"), Client(cluster, node)("GET g:kept")) == (
            None,
            b"1",
        )


@pytest.mark.parametrize("is_taken", [False, True], ids=["down", "another cluster at its address"])
def test_replica_that_is_out_of_reach_is_reported_until_it_is_reconciled(clusters, follow, is_taken):
    cluster = with_gossip(AddressedCluster, "g")
    clusters.update(dict.fromkeys((1, 2), cluster))
    if is_taken:
        clusters[3] = with_gossip(OtherCluster, "g")
        assert Client(clusters[3], 3)("SET g:foreign 1") == OK
    stray_key_on_node_3(cluster)
    follower, report = follow()
    assert [each.key for each in report.rejections()] == [b"node 3"]
    assert not is_taken or Client(clusters[3], 3)("GET g:foreign") == b"1"
    clusters[3] = cluster
    follower._retry_rejections()
    follower.turn(0)
    assert (report.is_complete, Client(cluster, 3)("GET g:stray")) == (True, None)


def test_follower_reconciles_after_it_has_moved_to_another_replica(clusters, follow):
    cluster = with_gossip(AddressedCluster, "g")
    clusters.update(dict.fromkeys((1, 2, 3), cluster))
    follower, _ = follow()
    follower._check_destination()
    assert follower.status().phase == "following"
    del clusters[1]
    assert follower._target.call(0, b"PING") == b"PONG"
    follower._check_destination()
    assert follower.status().phase == "copying"
