"""Clients of the in-memory cluster that send large requests as a socket would."""

from tests.support.memory_client import Client
from tests.support.memory_cluster import encode


class Uploader(Client):
    """A client whose socket yields 64 KiB at a time, and nothing while the node has paused reading."""

    unread = b""

    def upload(self, *command):
        self.unread += encode(command)
        return self

    def feed(self, max_reads=1 << 30):
        host = self.cluster.hosts[self.node]
        for _ in range(max_reads):
            if not self.unread or host.clients.connections[self.connection].input.paused:
                return
            data, self.unread = self.unread[: 64 << 10], self.unread[64 << 10 :]
            host.set_time(self.cluster.now_ns, self.cluster.wall_ms)
            host.client_input.on_data(self.connection, data)
            self.cluster.turn(self.node)


def feed(cluster, uploaders, milliseconds):
    for _ in range(milliseconds // 20):
        for uploader in uploaders:
            uploader.feed()
        cluster.run(20)
