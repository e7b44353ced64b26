"""The "write-burst" fault: a client at the leader sends each write as soon as the previous one is answered.

The planned operations are too far apart for one Append to carry the commit index of the one before.
The writes delete a key that does not exist, so no other client can observe them.
"""

from collections.abc import Callable

from comity.formats import resp
from comity.protocols.raft import RaftCore
from comity.replica import SeededRng
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Fault
from comity.simulator.workloads.connection import RespConnection

WRITE_BURST = "write-burst"
PATIENCE_NS = 3_000_000
"""How long the client waits for a reply before it sends the next write anyway."""
_WRITE = resp.array([resp.bulk(b"DEL"), resp.bulk(b"write-burst")])


def plan_write_bursts(stream: SeededRng, duration_ms: int) -> tuple[Fault, ...]:
    """Generate about one short burst per second."""
    return tuple(
        Fault(at_ms=start_ms + stream.below(900), kind=WRITE_BURST, duration_ms=stream.pick((10, 30)))
        for start_ms in range(0, duration_ms - 999, 1000)
    )


def start_write_burst(cluster: Cluster) -> Callable[[], None] | None:
    """Start a burst at the leader, if there is one, and return a function that ends it."""
    leader = cluster.leader()
    if leader is None or leader.host is None:
        return None
    if isinstance(core := leader.host.default.core, RaftCore):
        # For a second after a follower has forwarded a request, it learns of commits at once. End that.
        for peer in core.followers.peers:
            peer.eager_commit_until_ns = 0
    writer = _Writer(cluster, leader.number)
    writer.open(WRITE_BURST)
    writer.send_after(0)
    return writer.close


class _Writer(RespConnection):
    """The client of one burst."""

    _sent_count = 0

    def send_after(self, sent_count: int) -> None:
        """Send the write that follows the first `sent_count`, unless it has been sent."""
        if self.connection and sent_count == self._sent_count:
            self._sent_count += 1
            self.write(_WRITE)
            self.cluster.world.after(PATIENCE_NS, self.send_after, self._sent_count)

    def received(self, connection: int, data: bytes) -> None:
        self.send_after(self._sent_count)

    def disconnected(self) -> None:
        self.connection = 0
