"""The commands of a pipeline take effect in order in a leaderless shard, at a replica and through a proxy."""

from __future__ import annotations

import random

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.formats import resp

OK = b"+OK\r\n"


def cluster_with(mode: str) -> Cluster:
    cluster = settled_cluster(Cluster(3))
    args = ("KEYSPACE", "CREATE", "k", "REPLICATION", mode, "REPLICAS", 2, "NODES", "1,2")
    assert cluster.call(1, args, within_ms=3000) == OK
    cluster.run(1000)
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["quorum", "paxos", "gossip"])
def test_pipeline_replies_as_if_its_commands_were_sent_one_by_one(mode: str) -> None:
    cluster, draw = cluster_with(mode), random.Random(1)
    for level in cluster.hosts[1].router.by_name[b"k"].guarantees.levels:
        for node in (1, 3):
            commands, expected, values = [("COMITY.CONSISTENCY", level)], OK, {}
            for step in range(40):
                key = f"k:{level}{node}{draw.randrange(2)}"
                if draw.randrange(2):
                    commands.append(("SET", key, step))
                    values[key] = resp.bulk(b"%d" % step)
                    expected += OK
                else:
                    commands.append(("GET", key))
                    expected += values.get(key, b"$-1\r\n")
            connection = cluster.connect(node)
            cluster.send(node, connection, *commands)
            cluster.run(300)
            assert cluster.received(node, connection) == expected, (level, node)


@pytest.mark.parametrize("node", [1, 3])
@pytest.mark.parametrize(
    ("mode", "level", "started"),
    [("quorum", "linearizable", 1), ("paxos", "linearizable", 2), ("quorum", "eventual", 2)],
)
def test_write_waits_for_earlier_keys_unless_eventual(mode: str, level: str, started: int, node: int) -> None:
    cluster = cluster_with(mode)
    cluster.cut = {(1, 2), (2, 1)}
    connection = cluster.connect(node)
    writes = ("SET", "k:value", "draft"), ("SET", "k:value", "final"), ("SET", "k:pointer", 1)
    cluster.send(node, connection, ("COMITY.CONSISTENCY", level), *writes)
    assert sum(len(cluster.hosts[each].router.by_name[b"k"].core_callbacks) for each in (1, 2)) == started
    cluster.cut.clear()
    cluster.run(3000)
    assert cluster.received(node, connection) == OK * 4


def test_eventual_gossip_read_stays_behind_a_write_that_waits_for_its_session() -> None:
    cluster = cluster_with("gossip")
    cluster.cut = {(1, 2), (2, 1)}
    first, second = cluster.connect(1), cluster.connect(2)
    cluster.send(1, first, ("SET", "k:a", 1), ("COMITY.SESSION",))
    cluster.run(10)
    resume = ("COMITY.SESSION", cluster.received(1, first).split()[-1])
    cluster.send(2, second, resume, ("COMITY.CONSISTENCY", "eventual"), ("SET", "k:a", 2), ("GET", "k:a"))
    cluster.cut.clear()
    cluster.run(3000)
    assert cluster.received(2, second) == OK * 3 + resp.bulk(b"2")
