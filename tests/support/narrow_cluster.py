"""An in-memory cluster whose links have a bandwidth, a delay and an unlimited buffer."""

from collections import defaultdict, deque

from tests.support.memory_cluster import Cluster

from comity.node.runtime.turn import Envelope, Turn
from comity.units import MILLISECOND_NS


class NarrowCluster(Cluster):
    """Its links are instant until `shape` is called."""

    ns_per_byte = delay_ns = 0

    def shape(self, megabits: int, round_trip_ms: int) -> None:
        self.ns_per_byte, self.delay_ns = 8000 // megabits, round_trip_ms * MILLISECOND_NS // 2
        self.wires: dict[tuple[int, int], deque[tuple[int, list[Envelope]]]] = defaultdict(deque)
        self.free_ns: dict[tuple[int, int], int] = defaultdict(int)
        self.carried_bytes = self.longest_queue_ms = 0

    def turned(self, node: int, turn: Turn) -> None:
        if not self.ns_per_byte:
            return
        for peer, envelopes in turn.frames:
            size = sum(len(body) + 8 for _, _, body in envelopes)
            free_ns = max(self.free_ns[node, peer], self.now_ns) + size * self.ns_per_byte
            self.free_ns[node, peer] = free_ns
            self.wires[node, peer].append((free_ns + self.delay_ns, envelopes))
            self.carried_bytes += size
            self.longest_queue_ms = max(self.longest_queue_ms, (free_ns - self.now_ns) // MILLISECOND_NS)
        turn.frames = []

    def run(self, milliseconds: int) -> None:
        if not self.ns_per_byte:
            super().run(milliseconds)
            return
        for _ in range(milliseconds):
            super().run(1)
            for (node, peer), wire in list(self.wires.items()):
                while wire and wire[0][0] <= self.now_ns:
                    envelopes = wire.popleft()[1]
                    self.deliver_frame(node, peer, envelopes)
