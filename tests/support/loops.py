"""Clients of an in-memory cluster that keep it under a steady load."""

import pytest
from tests.support.memory_client import Client
from tests.support.replies import parse_replies


class Loop:
    """A client that sends its next commands as soon as it has the replies to the previous ones."""

    def __init__(self, cluster, node, commands_of):
        self.cluster, self.client, self.commands_of = cluster, Client(cluster, node), commands_of
        self.replies, self._due = [], 0

    def step(self):
        if not self._due:
            commands = self.commands_of(len(self.replies))
            self._due = len(commands)
            self.client.send(*commands)
        found = parse_replies(self.cluster.received(self.client.node, self.client.connection), error=str)
        self._due -= len(found)
        if found and not self._due:
            self.replies.append(found[-1])


def run(cluster, loops, count):
    """Run until each loop has `count` replies."""
    for _ in range(3000):
        for loop in loops:
            loop.step()
        cluster.run(1)
        if all(len(loop.replies) >= count for loop in loops):
            return
    pytest.fail(f"the loops have only {[len(loop.replies) for loop in loops]} replies")
