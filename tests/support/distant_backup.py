"""An in-memory cluster and a backup whose links have a delay, and the backup's also a bandwidth."""

import heapq
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any

from tests.support.backup_cluster import BackupHarness
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_replies

from comity.backup.service import RETRY_S
from comity.node.runtime.messages.backup import Request, encode
from comity.node.runtime.turn import Turn


class SpreadCluster(Cluster):
    """Delivers each frame after `delay_ms(sender, receiver)`, in order, and measures the pauses of writes."""

    def __init__(self, **options: Any) -> None:
        self.delay_ms: Callable[[int, int], int] = lambda *_: 0
        self.clients: list[Callable[[], None]] = []
        """Called every millisecond."""
        self.longest_pause_ms = 0
        self._paused_ms: Counter[int] = Counter()
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._last_ms: dict[object, float] = {}
        self._order = count()
        super().__init__(**options)

    def after(self, link: object, delay_ms: float, action: Callable[[], None]) -> None:
        """Schedule an action, but not before the earlier ones of the same link."""
        due_ms = self._last_ms[link] = max(self._last_ms.get(link, 0), self.wall_ms + delay_ms)
        heapq.heappush(self._events, (due_ms, next(self._order), action))

    def turned(self, node: int, turn: Turn) -> None:
        for peer, envelopes in turn.frames:
            self.after(
                (node, peer), self.delay_ms(node, peer), partial(self.deliver_frame, node, peer, envelopes)
            )
        turn.frames = []

    def run(self, milliseconds: int) -> None:
        for _ in range(milliseconds):
            super().run(1)
            while self._events and self._events[0][0] <= self.wall_ms:
                heapq.heappop(self._events)[2]()
            for client in self.clients:
                client()
            for node, host in self.hosts.items():
                self._paused_ms[node] = (self._paused_ms[node] + 1) * (
                    host.context.groups_at_barrier is not None
                )
            self.longest_pause_ms = max(self.longest_pause_ms, *self._paused_ms.values())


class DistantBackup(BackupHarness):
    """A backup that is `delay_ms(node)` from each node. All replies share `bytes_per_s`."""

    cluster: SpreadCluster

    def __init__(self, cluster: SpreadCluster) -> None:
        super().__init__(cluster)
        self.delay_ms: Callable[[int], int] = lambda _: 100
        self.bytes_per_s = 25e6
        self.is_lost: Callable[[Request], bool] = lambda _: False
        """Returns whether the reply to a request turns into an error."""
        self._free_ms = 0.0
        self._ports = {node: cluster.connect(node) for node in cluster.hosts}
        self._sent: dict[int, deque[tuple[int, Request]]] = defaultdict(deque)
        cluster.clients.append(self._carry_replies)

    def _transmit(self, address: str, sequence: int, request: Request) -> bool:
        node = int(address)
        self._sent[node].append((sequence, request))
        send = partial(self.cluster.send, node, self._ports[node], ("COMITY.BACKUP", encode(request)))
        self.cluster.after(("to", node), self.delay_ms(node), send)
        return True

    def _carry_replies(self) -> None:
        cluster = self.cluster
        for node, port in self._ports.items():
            for reply in parse_replies(data) if (data := cluster.received(node, port)) else ():
                sequence, request = self._sent[node].popleft()
                body = reply if isinstance(reply, bytes) and not self.is_lost(request) else None
                self._free_ms = (
                    max(self._free_ms, cluster.wall_ms) + 1000 * len(body or b"") / self.bytes_per_s
                )
                delay_ms = self._free_ms - cluster.wall_ms + self.delay_ms(node)
                cluster.after(
                    ("from", node), delay_ms, partial(self._arrived.append, (str(node), sequence, body))
                )

    def _receive(self, within_s: float) -> None:
        if within_s and not self._arrived:
            self.cluster.run(1)
        while self._arrived:
            self._on_reply(*self._arrived.pop(0))

    def once(self) -> bool:
        taken = self.taker.capture() and not self.taker.last_error
        until_s = self.now_s() + RETRY_S
        self.taker.fetch_snapshots(until_s)
        self.sleep(until_s - self.now_s())
        return taken

    def seconds_to_next_point(self) -> float:
        """Capture a complete recovery point, and return how much virtual time that took."""
        began_s = self.now_s()
        self.moment()
        return self.now_s() - began_s
