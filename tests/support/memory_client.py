"""A client of the in-memory cluster that keeps its connection, and so its selected database."""

from __future__ import annotations

from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_replies

OK = b"OK"


class Client:
    """One connection. Error replies are returned as text."""

    def __init__(self, cluster, node=1, database=0, clustered=False):
        self.cluster, self.node = cluster, node
        self.connection = cluster.connect(node, clustered)
        if database:
            assert self(f"SELECT {database}") == OK

    def send(self, *commands):
        """Send commands, each a list of arguments or a text that is split at spaces."""
        words = [each.split() if isinstance(each, str | bytes) else each for each in commands]
        self.cluster.send(self.node, self.connection, *map(tuple, words))

    def receive(self, count=1, within_ms=4000):
        found = []
        for _ in range(within_ms // 2):
            self.cluster.run(2)
            found += parse_replies(self.cluster.received(self.node, self.connection), error=str)
            if len(found) >= count:
                break
        return found

    def pipeline(self, *commands, within_ms=4000):
        self.send(*commands)
        return self.receive(len(commands), within_ms)

    def __call__(self, command, within_ms=4000):
        (reply,) = self.pipeline(command, within_ms=within_ms)
        return reply


def started(nodes=3, **options):
    cluster = Cluster(nodes, **options)
    cluster.elect()
    cluster.run(100)
    return cluster
