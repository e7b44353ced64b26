"""What a client knows of one node."""

import threading
from dataclasses import dataclass, field

from comity.parsing.addresses import join_address

LATENCY_EWMA_WEIGHT = 0.1
"""The weight of the latest request in a node's moving average of latency."""
MAX_CONCURRENT_CONNECTS = 8
"""The limit on concurrent connection attempts to one node. After a failover, all threads connect at once."""


@dataclass(eq=False, slots=True)
class Member:
    """The client's record of one node's address, health and load."""

    host: str
    port: int
    zone: str = ""
    down: bool = False
    """Whether the cluster reports the node as down."""
    unreachable: bool = False
    """Whether the node failed to respond to this client, and has not answered a probe since."""
    lagging: bool = False
    """Whether the node is too far behind to serve reads. Only a client with `spread_by` finds that out."""
    suspected: bool = False
    """Whether a call had a problem with the node, so that the refresher should probe it."""
    in_flight: int = 0
    """The number of connections to the node that are in use."""
    observed_latency: float = 0.0
    """The moving average of request latency that this client observes, in seconds."""
    reported_latency: float = 0.0
    """The mean request latency that the node reports, in seconds."""
    recently_used: bool = False
    """Whether a request's latency was recorded for the node since the last topology refresh."""
    connect_permits: threading.Semaphore = field(
        default_factory=lambda: threading.Semaphore(MAX_CONCURRENT_CONNECTS)
    )
    """Limits the number of concurrent connection attempts to the node."""
    _last_report: tuple[int, int] = (0, 0)
    """The cumulative request count and time in microseconds that the node last reported."""

    @property
    def name(self) -> str:
        """The node's address, as host:port."""
        return join_address(self.host, self.port)

    @property
    def unavailable(self) -> bool:
        """Whether requests should avoid this node."""
        return self.down or self.unreachable or self.lagging

    def record_latency(self, took_s: float) -> None:
        """Add a request's latency to the moving average."""
        self.observed_latency += LATENCY_EWMA_WEIGHT * (took_s - self.observed_latency)
        self.recently_used = True

    def record_report(self, count: int, took_us: int) -> None:
        """Update the reported latency from the node's cumulative request count and time."""
        before, took_before = self._last_report
        if count > before > 0:
            self.reported_latency = (took_us - took_before) / 1e6 / (count - before)
        self._last_report = count, took_us
