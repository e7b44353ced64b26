"""Client-side caches with each option of CLIENT TRACKING, and the servers on which they are tried."""

import itertools
import select
import socket
import time
from contextlib import ExitStack
from typing import NamedTuple

from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_cluster import Cluster, encode
from tests.support.replies import INCOMPLETE, ReplyParser
from tests.support.shared_processes import SharedProcesses

from comity.formats.versions import SUPPORTED
from comity.node.runtime.config import NodeLimits
from comity.simulator.runtime.external_backend import URL, SimulatedEngine
from comity.units import SECOND_NS

KEY = "vault:price"
"""The cached key. The Byzantine test cluster fixes the name of its keyspace."""
OPTIONS = ("", "OPTIN", "OPTOUT", "NOLOOP", "BCAST", "BCAST PREFIX vault:", "BCAST NOLOOP PREFIX a PREFIX va")
TARGETS = ("none", "itself", "subscribed", "unsubscribed", "resp3", "closed", "elsewhere")
FRESH, STALE, REFUSED, BROKEN = "fresh", "stale", "refused", "broken redirect"
QUICK = NodeLimits(request_deadline_ns=SECOND_NS)


class Cell(NamedTuple):
    options: str
    protocol: int
    target: str


CELLS = [Cell(*each) for each in itertools.product(OPTIONS, (2, 3), TARGETS)]


class Line:
    """A connection that keeps pushes apart from replies."""

    def __init__(self, world, place, protocol=2):
        self.world, self.link, self._parser = world, world.connect(place), ReplyParser(error=RuntimeError)
        self.on_push = lambda kind: None
        self.id = self(f"HELLO {protocol}", f"SELECT {world.database}", "CLIENT ID")

    def _take(self):
        self._parser.feed(self.link.receive())
        while (reply := self._parser.take()) is not INCOMPLETE:
            kind = reply[0] if isinstance(reply, list) and reply else None
            if kind not in (b"message", b"invalidate", b"tracking-redir-broken"):
                break
            if not isinstance(reply[-1], list) or KEY.encode() in reply[-1]:
                self.on_push(kind)
        return reply

    def poll(self):
        assert self._take() is INCOMPLETE

    def __call__(self, *commands):
        """Return the last reply. The pushes after it wait for `poll`."""
        self.link.send(b"".join(encode(each.split()) for each in commands))
        for _ in commands:
            for _ in range(2000):
                if (reply := self._take()) is not INCOMPLETE:
                    break
                self.world.run(5)
            assert reply is not INCOMPLETE, commands
        return reply


class Cache:
    """An application's copy of `KEY`. With BCAST, `reader` reads it, and not the tracking connection.

    The commands in `read` may also read keys that do not exist.
    """

    def __init__(self, world, cell, reader, read="GET {}"):
        self.cell, self.state, self.copy, self._read = cell, FRESH, [], read.format(KEY)
        self.tracker = self.target = Line(world, world.here, cell.protocol)
        self.reader = reader if "BCAST" in cell.options else self.tracker
        if cell.target == "elsewhere":
            self.target = Line(world, world.there)
        elif cell.target not in ("none", "itself"):
            self.target = Line(world, world.here, 3 if cell.target == "resp3" else 2)
        redirect = "" if cell.target == "none" else f"REDIRECT {self.target.id}"
        if self.tracker(f"CLIENT TRACKING ON {cell.options} {redirect}") != b"OK":
            self.state = REFUSED
        if cell.target in ("subscribed", "elsewhere") or (cell.target == "itself" and self.reader is reader):
            self.target("SUBSCRIBE __redis__:invalidate")
        if cell.target == "closed":
            self.target.link.close()
            self.target = self.tracker
        self.tracker.on_push = self.target.on_push = self._on_push

    def _on_push(self, kind):
        self.copy = []
        if kind == b"tracking-redir-broken":
            self.state = BROKEN

    def poll(self):
        self.tracker.poll()
        self.target.poll()

    def fill(self):
        """Read the key unless it is cached."""
        self.poll()
        if not self.copy and self.state != REFUSED:
            opt_in = ["CLIENT CACHING YES"] if self.cell.options == "OPTIN" else []
            reply = self.reader(*opt_in, *self._read.split(";"))
            assert not isinstance(reply, Exception), reply
            self.copy = [next(filter(None, reply), None) if isinstance(reply, list) else reply]

    def outcome(self, value):
        self.poll()
        return STALE if self.state == FRESH and self.copy not in ([], [value]) else self.state


class SocketLink:
    def __init__(self, link):
        self.send, self.close, self._link = link.sendall, link.close, link

    def receive(self):
        return self._link.recv(1 << 16) if select.select([self._link], [], [], 0.001)[0] else b""


class Servers(ExitStack):
    """Real servers, of which `here` has the caches. Both are ports."""

    database = 0

    def __init__(self, here, there):
        super().__init__()
        self.here, self.there = here, there

    def connect(self, port):
        return SocketLink(self.enter_context(socket.create_connection(("127.0.0.1", port))))

    def run(self, milliseconds):
        time.sleep(milliseconds / 1000)


class MemoryLink:
    def __init__(self, cluster, node):
        self.cluster, self.node, self.number = cluster, node, cluster.connect(node)

    def send(self, data):
        host = self.cluster.hosts[self.node]
        host.set_time(self.cluster.now_ns, self.cluster.wall_ms)
        host.client_input.on_data(self.number, data)
        self.cluster.turn(self.node)

    def receive(self):
        return self.cluster.received(self.node, self.number)

    def close(self):
        self.cluster.hosts[self.node].client_input.on_disconnect(self.number)
        self.cluster.turn(self.node)


class Nodes:
    """Nodes 1 to 3 store the keyspace under test. Node 4 has no replica of it, like a gateway."""

    def __init__(self, mode, shards=1, here=3, database=0, bounds=QUICK):
        self.here, self.there, self.database = here, 1, 0
        self.keyspace = f":db{database}" if database else "vault"
        if mode == "byzantine":
            self.cluster = ByzantineCluster(open_=True, charter_format=SUPPORTED.newest)
        else:
            self.cluster = Cluster(4, bounds=bounds)
        self.run = self.cluster.run
        self._wait(lambda host: host.metadata_group.ready and host.health()[0])
        if mode != "byzantine":
            assert Line(self, 1)("CONFIG SET comity-balance no") == b"OK"
            url = f"URL {URL}" if mode == "engine" else ""
            self.change("CREATE", f"REPLICATION {mode} {url} SHARDS {shards} REPLICAS 3 NODES 1,2,3")
        self.database = database

    def connect(self, node):
        return MemoryLink(self.cluster, node)

    def _wait(self, condition):
        for _ in range(300):
            self.run(100)
            if all(map(condition, self.cluster.hosts.values())):
                return
        raise AssertionError(self.cluster.notes[-5:])

    def change(self, verb, words):
        """Run a KEYSPACE command, and wait for its migration."""
        assert (reply := Line(self, 1)(f"KEYSPACE {verb} {self.keyspace} {words}")) == b"OK", reply

        def is_settled(host):
            catalogue = host.metadata_group.catalogue
            return host.health()[0] and not (catalogue.desired or catalogue.migrations)

        self._wait(is_settled)
        self.run(500)

    def isolate(self, node=None):
        node = node or self.here
        others = self.cluster.hosts.keys() - {node}
        self.cluster.cut = {pair for other in others for pair in ((node, other), (other, node))}

    def silence_writer(self, write):
        """Let a write at `there` be the last, and lose its report."""
        self.isolate(self.there)
        write()

    def rejoin(self):
        self.cluster.cut = set()


class WatchedEngine(SimulatedEngine):
    """A backend with a change feed, like etcd. Each of its watchers needs an object of its own."""

    abilities = SimulatedEngine.abilities._replace(watch=True)

    def __init__(self, engine):
        self._engine, self._polled = engine, {}
        self.fences, self.rows = engine.fences, engine.rows

    version = property(
        lambda self: self._engine.version, lambda self, at: setattr(self._engine, "version", at)
    )

    def changes(self, space):
        rows = set(self.rows.get(space.name, {}).values())
        before, self._polled[space.name] = self._polled.get(space.name), rows
        return None if before is None else sorted({row.place for row in before ^ rows})


class Processes(SharedProcesses):
    """Two processes on one backend. With `has_feed`, the one with the caches can watch it."""

    database = 0

    def __init__(self, has_feed=False):
        super().__init__()
        self.here, self.there = self.start(2)
        if has_feed:
            self.here.own_engine = WatchedEngine(self.engine)

    def connect(self, process):
        return MemoryLink(process, 1)

    def run(self, milliseconds):
        super().run(max(milliseconds, 10))

    def silence_writer(self, write):
        write()
        self.running.remove(self.there)

    def isolate(self):
        self.here.fault = lambda: "refused"

    def rejoin(self):
        self.here.fault = lambda: ""
