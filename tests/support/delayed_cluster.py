"""An in-memory cluster in which some nodes are far away."""

from collections import deque
from collections.abc import Container, Sequence
from typing import Any

from tests.support.memory_cluster import MILLISECOND_NS, Cluster

from comity.node.runtime.turn import Envelope, Turn

STEP_MS = 10


class DelayedCluster(Cluster):
    """Delays the frames from and to the nodes in `distant`, in order."""

    distant: Container[int] = ()
    one_way_ms = 100

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.in_transit: deque[tuple[int, int, int, Sequence[Envelope]]] = deque()
        super().__init__(*args, **kwargs)

    def turned(self, node: int, turn: Turn) -> None:
        super().turned(node, turn)
        near = []
        for peer, envelopes in turn.frames:
            if node in self.distant or peer in self.distant:
                self.in_transit.append(
                    (self.now_ns + self.one_way_ms * MILLISECOND_NS, node, peer, envelopes)
                )
            else:
                near.append((peer, envelopes))
        turn.frames = near

    def run(self, milliseconds: int) -> None:
        for done_ms in range(0, milliseconds, STEP_MS):
            super().run(min(STEP_MS, milliseconds - done_ms))
            while self.in_transit and self.in_transit[0][0] <= self.now_ns:
                _, node, peer, envelopes = self.in_transit.popleft()
                self.deliver_frame(node, peer, envelopes)
