"""Clients that write at every running node while virtual time passes."""

from contextlib import contextmanager
from unittest.mock import patch

from tests.deployments.network import NodeProcess
from tests.support.replies import INCOMPLETE, ReplyParser

from comity.formats import resp


class Load:
    """Each node has one client, which sets a new key once it has a reply. It checks twice a second."""

    def __init__(self, network, numbers):
        self.network, self.numbers = network, numbers
        self.acknowledged, self.unanswered = set(), set()
        self._clients, self._due_ns = {}, 0

    @contextmanager
    def running(self):
        run_nodes, stop = self.network.run_nodes, NodeProcess.stop

        def run_with_writes(*arguments):
            if self.network.now_ns >= self._due_ns:
                self._due_ns = self.network.now_ns + 500_000_000
                for node in list(self.network.nodes.values()):
                    self._write(node)
            return run_nodes(*arguments)

        def slow_stop(node):
            for _ in range(2):
                run_with_writes(0.5)
            stop(node)

        with (
            patch.object(self.network, "run_nodes", run_with_writes),
            patch.object(NodeProcess, "stop", slow_stop),
        ):
            yield
        for node, (number, _) in self._clients.items():
            self._read(node)
            if node.is_alive:
                node.enter(node.host.client_input.on_disconnect, number)
        assert self.acknowledged, "the load has written nothing"

    def _read(self, node):
        number, key = self._clients[node]
        if (reply := node.clients[number].take()) in ("OK", b"OK"):
            self.unanswered.remove(key)
            self.acknowledged.add(key)
        return reply is not INCOMPLETE

    def _write(self, node):
        if node not in self._clients:
            number = next(self.network.connection_numbers)
            node.clients[number] = ReplyParser()
            node.enter(node.host.client_input.on_connect, number, "192.0.2.100:1", b"admin")
        elif self._read(node):
            number, _ = self._clients[node]
        else:
            return
        self._clients[node] = number, (key := f"key-{next(self.numbers)}")
        self.unanswered.add(key)
        command = resp.array([resp.bulk(word) for word in (b"SET", key.encode(), b"value")])
        node.enter(node.host.client_input.on_chunks, {number: command})
