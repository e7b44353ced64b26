"""Scripts count TTLs from the present, and only the leader's clock expires keys."""

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster

from comity.store.scripts.fetched_keys import FetchedDatabases

LOCK = ("EVAL", "return redis.call('SET', KEYS[1], 1, 'NX', 'PX', 1000)", 1, "lock")


@pytest.mark.parametrize("node", [1, 2, 3])
def test_ttl_that_a_script_sets_in_an_idle_keyspace_is_not_shortened(node):
    cluster = settled_cluster(Cluster(3))
    cluster.run(2000)
    assert cluster.call(node, LOCK) == b"+OK\r\n"
    assert 990 <= int(cluster.call(node, ("PTTL", "lock"))[1:]) <= 1000


def test_script_on_a_node_whose_clock_is_ahead_does_not_take_an_unexpired_lock():
    cluster = settled_cluster(Cluster(3))
    node = cluster.elect() % 3 + 1
    assert cluster.call(node, LOCK) == b"+OK\r\n"
    host, client = cluster.hosts[node], cluster.connect(node)
    host.set_time(cluster.now_ns, cluster.wall_ms + 3000)
    host.client_input.on_data(client, encode(LOCK))
    host.speculator.tick()
    cluster.turn(node)
    cluster.run(20)
    assert cluster.received(node, client) == b"$-1\r\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("writes", "read"),
    [
        ([("SET", "a:lock", 1, "PX", 1000)], "'EXISTS', KEYS[1]"),
        ([("RPUSH", "a:lock", 1), ("PEXPIRE", "a:lock", 1000)], "'LLEN', KEYS[1]"),
        ([("HSETEX", "a:lock", "PX", 1000, "FIELDS", 1, "f", 1)], "'HEXISTS', KEYS[1], 'f'"),
    ],
)
def test_script_across_groups_on_a_node_whose_clock_is_ahead_sees_unexpired_data(writes, read, monkeypatch):
    cluster = settled_cluster(Cluster(3, keyspaces=("default", "a")))
    for write in writes:
        cluster.call(1, write)
    monkeypatch.setattr(
        "comity.node.txn.execute.fetched.FetchedDatabases",
        lambda now_ms, *rest: FetchedDatabases(now_ms + 3000, *rest),
    )
    script = f"redis.call('GET', KEYS[2]) return redis.call({read})"
    assert cluster.call(1, ("EVAL", script, 2, "a:lock", "other")) == b":1\r\n"
