"""Starts an in-memory cluster, and gives it clients that keep their connections."""

from tests.support.memory_cluster import Cluster
from tests.support.replies import ReplyParser, parse_replies

OK = b"OK"


class Client:
    """One connection. Error replies are returned as text."""

    def __init__(self, cluster, node=1, database=0, clustered=False, **port):
        self.cluster, self.node = cluster, node
        self.connection = cluster.connect(node, clustered, **port)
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


class TextClient(Client):
    """A client that decodes strings and lets no time pass. Errors are returned as `hiredis.ReplyError`."""

    def __init__(self, cluster, node, **port):
        super().__init__(cluster, node, **port)
        self.state = cluster.hosts[node].clients.connections[self.connection]
        """The node's `Connection` object."""
        self._reader = ReplyParser(encoding="utf-8")

    def replies(self):
        """Return the replies and pushes that have arrived since the last call."""
        return list(self._reader.feed(self.cluster.received(self.node, self.connection)))

    def call(self, command):
        """Send a command whose reply needs no time to pass, and return that reply."""
        self.send(command)
        (reply,) = self.replies()
        return reply

    def close(self):
        self.cluster.hosts[self.node].client_input.on_disconnect(self.connection)
        self.cluster.turn(self.node)


def started(nodes=3, kind=Cluster, **options):
    """Return a cluster of the class `kind` that has elected its leaders and run for 100 ms."""
    cluster = kind(nodes, **options)
    cluster.elect()
    cluster.run(100)
    return cluster
