"""Reads that are pipelined behind a write, and so may skip the ReadIndex round at the local replica."""

import pytest
from tests.support.memory_client import OK, Client, started

from comity.node.dispatch.dispatcher import Dispatcher
from comity.version import ALLOW_ANY_ORDER

KEYS = [f"k:{number}" for number in range(8)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "change"),
    [
        ("CREATE k SHARDS 2 NODES 1,2", "ALTER k NODES 2,3"),
        ("CREATE k SHARDS 2", "ALTER k SHARDS 3"),
        ("ALTER default SHARDS 2", "CREATE k"),
    ],
)
def test_reads_of_a_split_pipeline_follow_keys_that_move_after_its_writes(setup, change, monkeypatch):
    cluster = started()
    client, admin, held = Client(cluster, 1), Client(cluster, 2), {}
    assert admin(f"KEYSPACE {setup}") == OK
    cluster.run(1000)
    assert client(ALLOW_ANY_ORDER) == OK
    with monkeypatch.context() as patch:
        patch.setattr(Dispatcher, "_dequeue_covered_reads", lambda _, part: held.update({id(part): part}))
        client.send(*(f"SET {key} v" for key in KEYS), *(f"GET {key}" for key in KEYS))
        cluster.run(100)
        assert len(held) == 2
        assert admin(f"KEYSPACE {change}") == OK
        cluster.run(2500)
    for part in held.values():
        cluster.hosts[1].clients.defer(part)
    cluster.turn(1)
    assert client.receive(2 * len(KEYS)) == [OK] * len(KEYS) + [b"v"] * len(KEYS)
