"""Leads the connections of the bulk writer to an in-memory cluster, whose node N has the port N."""

import redis
from tests.support.memory_client import Client

from comity.ops.transfer import servers, target_links
from comity.version import TOOL_LIBRARY


class MemoryConnections:
    def __init__(self, cluster, monkeypatch):
        self.stopped = set()
        """The nodes whose connections fail."""
        self.on_send = None
        """Called with the node and the commands before each request."""
        outer = self

        class Connection(target_links.BulkConnection):
            def __init__(self, options):
                self.node, self.database, self.client = options["port"], options.get("db", 0), None

            def send(self, commands):
                if outer.on_send:
                    outer.on_send(self.node, commands)
                if self.node in outer.stopped:
                    raise redis.ConnectionError("connection reset")
                if self.client is None:
                    self.client = Client(cluster, self.node, self.database)
                    self.client(f"CLIENT SETINFO LIB-NAME {TOOL_LIBRARY}")
                self.client.send(*commands)

            def receive(self, count):
                return map(_with_errors, self.client.receive(count))

            def close(self):
                self.client = None

        monkeypatch.setattr(servers, "BulkConnection", Connection)
        monkeypatch.setattr(target_links, "BulkConnection", Connection)
        monkeypatch.setattr(target_links, "RETRY_PAUSE_S", 0)


def _with_errors(reply):
    if isinstance(reply, list):
        return list(map(_with_errors, reply))
    return redis.ResponseError(reply.removeprefix("ERR ")) if isinstance(reply, str) else reply
