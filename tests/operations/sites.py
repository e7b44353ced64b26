"""A cluster of supervised nodes, and plain connections to it."""

import itertools
import shutil
import signal
import threading
from collections import Counter, defaultdict
from dataclasses import replace
from pathlib import Path
from random import Random

from tests.operations.processes import KILLED, RESTARTS, Process, Service
from tests.support.memory_cluster import encode
from tests.support.real_nodes import RespConnection
from tests.support.waiting import until

from comity.chaos.cluster import serve_command
from comity.chaos.network import Endpoint
from comity.chaos.ports import free_ports
from comity.learn.tour.tcp_proxy import PartitionProxy

PATIENCE_S = 60.0
TRANSIENT = ("TRYAGAIN", "LOADING", "CLUSTERDOWN", "INDETERMINATE", "READONLY", "NOTLEADER", "NOREPLICAS")
SETTINGS = 'reserve_bytes = 0\nlog_format = "json"\n[bounds]\nlog_bytes = "4mb"\nsegment_bytes = "1mb"\n'
"""The log is small, so that nodes truncate it within a run."""
SLOW_TRANSFERS = "retained_log_bytes = 100000\nbacklog_bytes = 1\ntransfer_rate_bytes = 200000\n"
"""Further bounds, under which a node that has missed a few megabytes needs a snapshot, and ten seconds."""
_PORTS_LOCK = threading.Lock()


class Unavailable(Exception):
    """A request has failed for the moment, and may or may not have taken effect."""


class Refused(Exception):
    """A command has declined to do its job."""


def patiently(what: str, call):
    """Repeat `call` while it raises `Unavailable`, and return its result."""
    return until(what, lambda: [call()], PATIENCE_S, retry_on=Unavailable, pause_s=0.15)[0]


class Link(RespConnection):
    def pipeline(self, commands) -> list:
        self.socket.sendall(b"".join(map(encode, commands)))
        replies = []
        while len(replies) < len(commands):
            if not (data := self.socket.recv(1 << 18)):
                raise ConnectionResetError
            replies += self.reader.feed(data)
        return replies


class Node:
    def __init__(self, site: Site, number: int) -> None:
        with _PORTS_LOCK:
            self.endpoint = Endpoint(number, "127.0.0.1", *free_ports(3))
        self.site, self.number, self.is_old = site, number, False
        self.name, self.data = f"{site.path.name}-{number}", site.path / f"node-{number}"
        self.key = self._key_at_start = ""
        """The source of its master key, if its data is encrypted."""
        self.key_lock = threading.Lock()
        """Held during a rotation, when it is unknown which key a start would need."""
        self.service: Service | None = None

    @property
    def is_rebuilt(self) -> bool:
        return self.number != self.endpoint.node

    def start(self, *flags: str) -> None:
        site = self.site
        members = [site.advertised(each) for each in site.nodes]
        words = serve_command(self.endpoint, members, self.data, "rocksdb")[3:]

        def start(mishap):
            with self.key_lock:
                self._key_at_start = self.key
                key = ("--encryption-key", self.key) if self.key else ()
            options = "--config", site.settings, *key, *flags
            return Process(site.path.parent, self.name, [*words, *options], mishap, self.is_old)

        self.service = Service(Random(site.random.random()), start, self._on_exit, most_steps=25)

    def _on_exit(self, process: Process) -> bool:
        result = process.result()
        with self.key_lock:
            had_old_key = self.key != self._key_at_start
        if result.code not in (0, RESTARTS, KILLED, -signal.SIGTERM) and not had_old_key:
            self.site.report(f"{process.log.name} exited with {result.code}: {result.errors[-600:]}")
        return True

    def await_service(self) -> None:
        patiently(f"{self.name} serves", lambda: self.site.send(0, [("DBSIZE",)], self))


class Site:
    """Nodes 1 to `count`, with their data in `path`. `report` receives each failure of a node.

    If it `has_weak_links`, its nodes connect through a proxy that can cut one off, and send snapshots slowly.
    """

    def __init__(self, path: Path, count: int, random: Random, report, has_weak_links=False) -> None:
        self.path, self.random, self.report = path, random, report
        self.settings = path.with_suffix(".toml")
        self.settings.write_text(SETTINGS + (SLOW_TRANSFERS if has_weak_links else ""))
        self.nodes = [Node(self, number + 1) for number in range(count)]
        self.founders = list(self.nodes)
        self.url = "redis://" + ",".join(each.endpoint.redis_address for each in self.nodes)
        self._turns = itertools.cycle(self.founders)
        self._idle: dict[Node, list[Link]] = defaultdict(list)
        ports = {each.number: each.endpoint.peer_port for each in self.nodes}
        self.proxy = PartitionProxy(ports) if has_weak_links else None
        self.avoided: Node | None = None
        """A node whose requests `send` gives to the others."""
        self._senders: Counter[Node] = Counter()
        self._lock = threading.Lock()

    def advertised(self, node: Node) -> Endpoint:
        """Return the addresses at which the others know a node."""
        if self.proxy and node in self.founders:
            return replace(node.endpoint, peer_port=self.proxy.port(node.endpoint.node))
        return node.endpoint

    def avoid(self, node: Node) -> None:
        """Send nothing more to a node, and wait for its replies. A held request could run at any time."""
        with self._lock:
            self.avoided = node
        until(f"{node.name} has answered", lambda: not self._senders[node], PATIENCE_S)

    def start(self) -> None:
        for node in self.nodes:
            node.start()
        for node in self.nodes:
            node.await_service()

    def close(self, keeps_data: bool = False) -> None:
        for node in self.nodes:
            if node.service:
                node.service.stop()
            for link in self._idle.pop(node, ()):
                link.close()
        if self.proxy:
            self.proxy.close()
            self.proxy = None
        if not keeps_data:
            shutil.rmtree(self.path, ignore_errors=True)

    def send(self, database: int, commands, node: Node | None = None) -> list:
        """Send a pipeline once, by default to the next node. Errors that will last are returned as `str`."""
        with self._lock:
            while node in (None, self.avoided):
                node = next(self._turns)
            self._senders[node] += 1
        try:
            return self.send_to(node, database, commands)
        finally:
            with self._lock:
                self._senders[node] -= 1

    def send_to(self, node: Node, database: int, commands) -> list:
        """Like `send`, but also to a node that is avoided."""
        try:
            try:
                link = self._idle[node].pop()
            except IndexError:
                link = Link(node.endpoint.redis_port)
            replies = link.pipeline([("SELECT", database), *commands])
        except OSError as error:
            self._idle.pop(node, None)
            raise Unavailable(f"{node.name}: {error!r}") from None
        self._idle[node].append(link)
        for reply in replies:
            if isinstance(reply, str) and reply.split("discarded because of: ")[-1].startswith(TRANSIENT):
                raise Unavailable(reply)
        return replies[1:]

    def call(self, *words, database: int = 0, done: str = "", node: Node | None = None):
        """Repeat a command until it has an outcome. An error that contains `done` counts as success."""
        (reply,) = patiently(f"{words[:3]} succeeds", lambda: self.send(database, [words], node))
        if isinstance(reply, str) and not (done and done in reply.lower()):
            raise Refused(reply)
        return reply
