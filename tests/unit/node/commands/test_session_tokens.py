"""A session that has used several connections can continue at any node."""

from __future__ import annotations

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster


@pytest.mark.parametrize("protocol", ["gossip", "quorum", "paxos"])
def test_node_without_a_replica_merges_session_tokens(protocol: str) -> None:
    cluster = settled_cluster(Cluster(3))
    args = ("KEYSPACE", "CREATE", "k", "REPLICATION", protocol, "REPLICAS", 2, "NODES", "1,2")
    assert cluster.call(1, args, within_ms=3000) == b"+OK\r\n"
    cluster.run(500)
    reader = cluster.connect(3)
    for node in (1, 2):
        writer = cluster.connect(node)
        cluster.send(node, writer, ("SET", f"k:{node}", node), ("COMITY.SESSION",))
        cluster.run(100)
        token = cluster.received(node, writer).split()[-1].decode()
        cluster.send(3, reader, ("COMITY.SESSION", token))
    cluster.send(3, reader, ("GET", "k:1"), ("GET", "k:2"))
    cluster.run(500)
    assert cluster.received(3, reader) == b"+OK\r\n+OK\r\n$1\r\n1\r\n$1\r\n2\r\n"
