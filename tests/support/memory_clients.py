"""A client connection to an in-memory cluster that decodes its replies."""

from __future__ import annotations

from tests.support.replies import ReplyParser


class MemoryClient:
    """One connection to `node`. Error replies are returned as `hiredis.ReplyError`."""

    def __init__(self, cluster, node, address="test", **port):
        self.cluster, self.node = cluster, node
        cluster.connections += 1
        self.number = cluster.connections
        host = cluster.hosts[node]
        host.set_time(cluster.now_ns, cluster.wall_ms)
        host.client_input.on_connect(self.number, address, **port)
        self.connection = host.clients.connections[self.number]
        self._reader = ReplyParser(encoding="utf-8")

    def send(self, *commands):
        """Send commands, each a string of words, as one pipeline."""
        self.cluster.send(self.node, self.number, *(tuple(command.split()) for command in commands))

    def replies(self):
        """Return the replies and pushes that have arrived since the last call."""
        return list(self._reader.feed(self.cluster.received(self.node, self.number)))

    def call(self, command):
        """Send a command whose reply needs no time to pass, and return that reply."""
        self.send(command)
        (reply,) = self.replies()
        return reply

    def close(self):
        self.cluster.hosts[self.node].client_input.on_disconnect(self.number)
        self.cluster.turn(self.node)
