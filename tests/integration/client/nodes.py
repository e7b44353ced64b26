"""The single node that most client tests use."""

from collections.abc import Iterator

from comity.chaos.cluster import Cluster, Node


def node_with_keyspaces() -> Iterator[Node]:
    keyspaces = ("carts REPLICATION gossip", "many SHARDS 4", "weak CONSISTENCY session")
    with Cluster(1) as cluster:
        cluster.start()
        for words in keyspaces:
            cluster.change("KEYSPACE", "CREATE", *words.split())
        yield cluster.node(1)
