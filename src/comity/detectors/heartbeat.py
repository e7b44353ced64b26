"""The simplest failure detector, which suspects a member after a fixed timeout."""

from collections.abc import Callable, Iterable

from comity.detectors.beats import BeatDetector
from comity.detectors.detector import _no_log
from comity.detectors.options import HeartbeatOptions
from comity.replica import NodeId, SeededRng


class HeartbeatDetector(BeatDetector):
    """A heartbeat detector with fixed timeouts.

    docs/learning/failure-detectors.md measures the cost of timeouts that do not suit the network.
    """

    def __init__(
        self,
        node: NodeId,
        members: Iterable[NodeId],
        stream: SeededRng,
        options: HeartbeatOptions | None = None,
        *,
        incarnation: int = 0,
        note: Callable[..., None] = _no_log,
    ) -> None:
        self.options = options or HeartbeatOptions()
        super().__init__(node, members, stream, self.options, incarnation, note)
        self._timeouts = (self.options.suspect_ns, self.options.dead_ns)

    def timeouts(self, node: NodeId) -> tuple[int, int]:
        return self._timeouts
