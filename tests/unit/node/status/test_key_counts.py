"""The key counts of leaderless keyspaces while a replica is down."""

import json

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply
from tests.support.settled_cluster import settled_cluster

from comity.node.status import key_counts


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("replication", ["gossip", "quorum"])
def test_key_counts_stay_while_a_replica_is_down(replication, monkeypatch):
    monkeypatch.setattr(key_counts, "SAMPLED_KEYS", 60)
    monkeypatch.setattr("comity.node.status.cluster.SAMPLED_KEYS", 30)
    monkeypatch.setattr("comity.node.commands.keyspaces.info.KEY_COUNT_SAMPLE_SIZE", 30)
    cluster = Cluster(3)
    settled_cluster(cluster)
    create = "KEYSPACE", "CREATE", "carts", "REPLICATION", replication
    assert cluster.call(1, create, within_ms=8000) == b"+OK\r\n"
    cluster.run(1000)
    cluster.kill(3)
    cluster.run(3000)
    for number in range(120):
        assert cluster.call(1, ("SET", f"carts:{number % 20}", number), within_ms=200) == b"+OK\r\n"

    def ask(*words):
        return parse_reply(cluster.call(1, words, within_ms=200))

    assert [each.keys for each in cluster.hosts[1].cluster_status.group_statuses(recount=True)] == [0, 20]
    assert json.loads(ask("KEYSPACE", "INFO", "carts"))["keys"] == ask("DBSIZE") == 20
    assert b"db0:keys=20,expires=0,avg_ttl=0\r\n" in ask("INFO", "keyspace")
    if replication == "gossip":
        monkeypatch.setattr("comity.store.leaderless.scan.SKIPPED_PER_VALUE", 0)
        assert b"db0:keys=20,expires=0,avg_ttl=0,uncounted=1\r\n" in ask("INFO", "keyspace")


@pytest.mark.slow
def test_dashboard_learns_how_many_nodes_of_a_ring_store_each_key():
    cluster = Cluster(3)
    settled_cluster(cluster)
    for name, *options in ("all",), ("ring", "OPTION", "n", 2):
        create = "KEYSPACE", "CREATE", name, "REPLICATION", "quorum", *options
        assert cluster.call(1, create, within_ms=8000) == b"+OK\r\n"
    keyspaces = cluster.hosts[1].cluster_status.to_json()["keyspaces"]
    copies = {each["name"]: each["shards"][0].get("copies_per_key") for each in keyspaces}
    assert copies == {"default": None, "all": None, "ring": 2}
