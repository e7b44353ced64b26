"""A cluster in memory with the keyspace `fast`, and clients that wait for its replicas."""

from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

ASYNC = "primary-backup OPTION mode async"


class Client:
    """One connection that takes commands as text."""

    def __init__(self, cluster: Cluster, node: int) -> None:
        self.cluster, self.node, self.number = cluster, node, cluster.connect(node)

    def __call__(self, *commands: str, run_ms: int = 30) -> bytes:
        """Send commands, and return what has arrived after `run_ms`."""
        if commands:
            self.cluster.send(self.node, self.number, *[tuple(each.split()) for each in commands])
        self.cluster.run(run_ms)
        return self.cluster.received(self.node, self.number)


def cluster_with(mode: str, count: int = 3, cluster: Cluster | None = None) -> Cluster:
    """Return a cluster with the keyspace `fast` on three nodes."""
    cluster = cluster or settled_cluster(Cluster(count))
    assert (
        Client(cluster, 1)(f"KEYSPACE CREATE fast REPLICAS 3 REPLICATION {mode}", run_ms=1500) == b"+OK\r\n"
    )
    return cluster


def replicas(cluster: Cluster) -> tuple[int, ...]:
    """Return the nodes of `fast`, with the primary first."""
    host = cluster.hosts[max(cluster.hosts)]
    return host.metadata_group.catalogue.groups_of("fast")[0].view.nodes


def outsider(cluster: Cluster) -> int:
    return min(cluster.hosts.keys() - set(replicas(cluster)))


def separate(cluster: Cluster, node: int, others: tuple[int, ...]) -> None:
    cluster.cut |= {(node, other) for other in others} | {(other, node) for other in others}
