"""An in-memory cluster with one leaderless keyspace."""

from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply
from tests.support.waiting import run_until

from comity.formats.versions import SUPPORTED

MARK = "expiring-payload"


class Nodes(Cluster):
    """A cluster with a keyspace `k`, adjustable clocks, and a record of the message kinds sent."""

    def __init__(self, mode, *options, count=3, formats=SUPPORTED):
        self.ahead_ms = {}
        self.kinds = set()
        super().__init__(count, formats=formats)
        self.elect()
        self.wait(300)
        assert self.ask(1, "KEYSPACE", "CREATE", "k", "REPLICATION", mode, *options) == b"OK"
        self.until(lambda: all(self.replica(node, mode) for node in self.hosts))
        self.wait(300)

    def start(self, node):
        super().start(node)
        host, at = self.hosts[node], self.hosts[node].set_time
        host.set_time = lambda ns, ms, *fast: at(ns, ms + self.ahead_ms.get(node, 0), *fast)

    def turned(self, node, turn):
        self.kinds.update(kind for _, envelopes in turn.frames for _, kind, _ in envelopes)

    def wait(self, milliseconds):
        for _ in range(milliseconds // 20):
            self.now_ns += 19_000_000
            self.wall_ms += 19
            self.run(1)

    def until(self, condition):
        run_until(self.wait, condition, within_ms=20_000)

    def ask(self, node, *args, level=None):
        connection = self.connect(node)
        if level:
            self.send(node, connection, ("COMITY.CONSISTENCY", level))
            assert self.received(node, connection) == b"+OK\r\n"
        self.send(node, connection, args)
        self.until(lambda: (node, connection) in self.replies)
        return parse_reply(self.received(node, connection))

    def replica(self, node, mode=None):
        directory = self.hosts[node].router
        group = directory.tables[0].owners.get(b"k", directory.tables[0].default_owner).groups[0]
        return group if group.keyed and mode in (None, group.protocol.name) else None

    def stored(self):
        """The number of cells, on all running nodes, that still hold the expiring payload."""
        groups = [
            group for host in self.hosts.values() for group in host.router.tables[0].owners[b"k"].groups
        ]
        cells = [cell for group in groups for _, _, cell in group.machine.peek_walk()]
        return sum(MARK.encode() in cell for cell in cells)

    def isolate(self, node):
        self.cut = {pair for other in self.hosts for pair in ((node, other), (other, node)) if other != node}

    def scan(self, node, *options):
        found, cursor = [], b"0"
        while True:
            cursor, keys = self.ask(node, "SCAN", cursor, "MATCH", "k:*", "COUNT", 7, *options)
            found += keys
            if cursor == b"0":
                return sorted(found)
