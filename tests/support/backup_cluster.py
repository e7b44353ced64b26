"""Runs the real backup against an in-memory cluster. Tests can inject faults between its requests."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_replies

from comity.backup.archive import Archive, newest_recovery_point
from comity.backup.capture import BackupCapture
from comity.backup.errors import TargetError
from comity.backup.format import WHOLE, Pack, Packer, PackName
from comity.backup.image import Image
from comity.backup.replay import replay
from comity.node import Host
from comity.node.runtime.backup_messages import SESSION_ID_SETTING, Progress, Request, encode
from comity.replica import NEVER
from comity.store.engines.memory import MemoryEngine


class MemoryTarget:
    """An in-memory backup target. While `trouble` is set, writes fail with that message."""

    url = "shelf://"

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.trouble = ""

    def put(self, name: str, data: bytes) -> None:
        if self.trouble:
            raise TargetError(self.trouble)
        self.objects[name] = data

    def get(self, name: str) -> bytes | None:
        return self.objects.get(name)

    def get_start(self, name: str, size: int) -> bytes | None:
        data = self.objects.get(name)
        return None if data is None else data[:size]

    def sizes(self) -> dict[str, int]:
        return {name: len(data) for name, data in self.objects.items()}

    def delete(self, names: Sequence[str]) -> None:
        for name in names:
            del self.objects[name]


class BackupHarness:
    """A cluster with a running backup, which also serves as the node client of its `BackupCapture`.

    `between` is called before each backup request. The nodes in `unreached` run, but the backup cannot
    connect to them.
    """

    last_error = ""

    def __init__(self, cluster: Cluster, key: bytes = b"", packer: type[Packer] = Packer) -> None:
        self.cluster = cluster
        self.between: Callable[[], None] = lambda: None
        self.unreached: set[int] = set()
        self.asked: list[tuple[int, Request]] = []
        self._connections: dict[Host, int] = {}
        self._draw = random.Random(1)
        self.shelf = MemoryTarget()
        self.archive = Archive(self.shelf, key)
        self.archive.claim_for_cluster("cluster")
        self.do("CONFIG", "SET", SESSION_ID_SETTING, "run")
        cluster.run(100)
        self.taker = BackupCapture(self, list(map(str, cluster.hosts)), packer("run", self._write), Progress)

    def _write(self, name: PackName, pack: Pack) -> None:
        self.archive.write_pack(name, self.archive.encode(str(name), pack))

    def connect_to(self, addresses: Collection[str]) -> list[str]:
        return [str(node) for node in sorted(self.cluster.hosts.keys() - self.unreached)]

    def request(self, requests: Mapping[str, Request], kind: Any, within_s: float = 1.0) -> dict[str, Any]:
        found = {}
        for address, request in self._draw.sample(list(requests.items()), len(requests)):
            self.between()
            node = int(address)
            if (host := self.cluster.hosts.get(node)) is None:
                continue
            self.asked.append((node, request))
            connection = self._connections[host] = self._connections.get(host) or self.cluster.connect(node)
            self.cluster.send(node, connection, ("COMITY.BACKUP", encode(request)))
            while not (reply := self.cluster.received(node, connection)):
                self.cluster.run(1)
            if reply[:1] == b"$":
                found[address] = msgspec.msgpack.decode(parse_replies(reply)[0], type=kind)
        return found

    def wall_ms(self) -> int:
        return self.cluster.wall_ms

    def now_s(self) -> float:
        return self.cluster.now_ns / 1e9

    def sleep(self, seconds: float) -> None:
        self.cluster.run(round(1000 * seconds))

    def do(self, *command: bytes | str | int) -> Any:
        """Run a client command, assert that it succeeds, and return the parsed reply."""
        (reply,) = parse_replies(self.cluster.call(min(self.cluster.hosts), command, within_ms=6000))
        assert not isinstance(reply, Exception), command
        return reply

    def once(self) -> bool:
        """Attempt one capture, and return whether it produced a complete recovery point."""
        self.cluster.run(110)
        taken = self.taker.capture() and not self.taker.last_error
        for _ in range(50):
            self.taker.fetch_snapshot_piece()
        return taken

    def moment(self) -> PackName:
        """Capture until there is a new complete recovery point, and return its name."""
        assert any(self.once() for _ in range(60)), self.taker.last_error
        name = newest_recovery_point(self.archive.list_packs(), NEVER, WHOLE)
        assert name is not None
        return name

    def image(self, name: PackName) -> Image:
        return replay(self.archive, self.archive.list_packs(), name, MemoryEngine())


def image_contents(image: Image) -> dict[bytes, Any]:
    """Return the keys and values of an image, asserting that no key occurs twice."""
    pairs = [(key, cell[0]) for name in image.shard_maps for _, key, cell in image.cells(name)]
    assert len(pairs) == len(dict(pairs))
    return dict(pairs)
