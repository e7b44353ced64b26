"""Connects a follower to in-memory clusters."""

import pytest
import redis
from tests.support.memory_client import Client

from comity.ops.transfer import connection


@pytest.fixture
def clusters(monkeypatch):
    """The cluster that answers at each port. The import's connections lead there."""
    by_port = {}

    def send(self, commands):
        port = self.options["port"]
        if port not in by_port:
            raise redis.ConnectionError("connection refused")
        self.client = self.client or Client(by_port[port], port, self.options.get("db", 0))
        self.client.send(*commands)

    def receive(self, count):
        for reply in self.client.receive(count, within_ms=30_000):
            yield redis.ResponseError(reply.removeprefix("ERR ")) if isinstance(reply, str) else reply

    methods = {"send": send, "receive": receive, "close": lambda _: None}
    methods["__init__"] = lambda self, options: vars(self).update(options=options, client=None)
    for name, method in methods.items():
        monkeypatch.setattr(connection.BulkConnection, name, method)
    return by_port
