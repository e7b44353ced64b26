"""The clients of a healthy shard do not notice that another shard, or one replica, is unavailable."""

from __future__ import annotations

import pytest
from tests.support.memory_client import OK, Client, started

pytestmark = pytest.mark.slow

INCR = "return(redis.call('INCR',KEYS[1]))"


def cluster_with_keyspace(options, nodes=3, **cluster_options):
    cluster = started(nodes, **cluster_options)
    cluster.run(1500)
    assert Client(cluster).pipeline("CONFIG SET comity-balance no", f"KEYSPACE CREATE k {options}") == [
        OK,
        OK,
    ]
    cluster.run(1500)
    return cluster


def isolate(cluster, node, others):
    cluster.cut = {link for other in others for link in ((node, other), (other, node))}


@pytest.mark.parametrize(
    "steps",
    [
        "MULTI;INCR own;EXEC;MULTI;INCR k:a;EXEC",
        "MULTI;INCR own;EXEC;INCR k:a",
        "MULTI;INCR own;EXEC;MULTI;INCR shared;INCR k:a;EXEC",
        f"EVAL {INCR} 1 own;EVAL {INCR} 1 k:a",
    ],
)
def test_pipeline_that_also_uses_a_hung_shard_locks_no_key_of_a_healthy_one(steps):
    cluster = cluster_with_keyspace("REPLICAS 1 NODES 3")
    isolate(cluster, 3, (1, 2))
    cluster.run(3000)
    Client(cluster).send(*steps.split(";") * 3)
    cluster.run(200)
    assert Client(cluster, 2)("INCR own", within_ms=200) == 2


def test_pipeline_locks_no_shard_that_only_one_of_its_scripts_turns_out_to_use():
    cluster = cluster_with_keyspace("REPLICAS 1 NODES 1")
    creations = ("KEYSPACE CREATE j REPLICAS 1 NODES 1", "KEYSPACE CREATE hung REPLICAS 2 NODES 1,3")
    assert Client(cluster).pipeline(*creations) == [OK, OK]
    cluster.run(1500)
    isolate(cluster, 3, (1, 2))
    both = "return(redis.call('INCR',KEYS[1])+redis.call('INCR',KEYS[2]))"
    wider = f"EVAL redis.call('INCR','hung:a'){both} 2 j:a k:a"
    Client(cluster).send(f"EVAL {both} 2 j:own k:own", wider, wider)
    cluster.run(200)
    assert Client(cluster, 2)("INCR k:own", within_ms=200) == 2
