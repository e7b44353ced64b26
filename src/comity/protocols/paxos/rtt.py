"""Round-trip time estimates, which determine retransmission timeouts and backoff.

The estimator is TCP's (RFC 6298, section 2). As with TCP timestamps (RFC 7323, section 4), a response echoes
its request's send time, so retransmitted and late requests also give samples. All times are nanoseconds of
the local clock, and a bogus echo can move an estimate only within limits.
"""

from collections.abc import Callable, Collection, Iterable

from comity.protocols.paxos.options import PaxosOptions
from comity.protocols.paxos.quorums import QuorumConfig
from comity.replica import NodeId

GRANULARITY_NS = 1_000_000
"""The minimum margin added to the smoothed RTT (G in RFC 6298)."""
MAX_SAMPLE_NS = 60_000_000_000
"""The largest valid sample. A larger one is ignored, as it may echo a clock from before a restart."""


class RttEstimate:
    """The smoothed RTT (SRTT) and mean deviation (RTTVAR) to one peer."""

    __slots__ = ("deviation_ns", "smoothed_ns")

    def __init__(self, first_ns: int) -> None:
        self.smoothed_ns = first_ns
        self.deviation_ns = first_ns // 2

    def add(self, took_ns: int) -> None:
        """Add a sample by rule 2.3 of RFC 6298: alpha is 1/8, beta is 1/4, and RTTVAR is updated first."""
        self.deviation_ns = (3 * self.deviation_ns + abs(self.smoothed_ns - took_ns)) // 4
        self.smoothed_ns = (7 * self.smoothed_ns + took_ns) // 8

    @property
    def timeout_ns(self) -> int:
        """The retransmission timeout (RTO)."""
        return self.smoothed_ns + max(GRANULARITY_NS, 4 * self.deviation_ns)


class RttTable:
    """The RTT estimates of all peers that have responded."""

    __slots__ = ("estimate_by_peer",)

    def __init__(self) -> None:
        self.estimate_by_peer: dict[NodeId, RttEstimate] = {}

    def add(self, peer: NodeId, took_ns: int) -> None:
        """Add an RTT sample for `peer`, unless it is out of range."""
        if not 0 <= took_ns <= MAX_SAMPLE_NS:
            return
        trip = self.estimate_by_peer.get(peer)
        if trip is None:
            self.estimate_by_peer[peer] = RttEstimate(took_ns)
        else:
            trip.add(took_ns)

    def retain_only(self, peers: Collection[NodeId]) -> None:
        """Discard the estimates of all nodes except `peers`."""
        self.estimate_by_peer = {peer: trip for peer, trip in self.estimate_by_peer.items() if peer in peers}

    def smoothed_ns(self, peer: NodeId) -> int:
        """Return the smoothed RTT to `peer`, or 0 if it is unknown."""
        trip = self.estimate_by_peer.get(peer)
        return 0 if trip is None else trip.smoothed_ns

    def timeout_ns(self, peer: NodeId) -> int:
        """Return the retransmission timeout for `peer`, or 0 if it is unknown."""
        trip = self.estimate_by_peer.get(peer)
        return 0 if trip is None else trip.timeout_ns


def quorum_wait_ns(
    node: NodeId,
    peers: Iterable[NodeId],
    wait_ns: Callable[[NodeId], int],
    quorum: Callable[[Collection[NodeId]], bool],
) -> int:
    """Return how long `node` waits for its fastest quorum, if each peer responds after `wait_ns(peer)`."""
    nodes = [node]
    waited_ns = 0
    for peer in sorted(peers, key=lambda peer: (wait_ns(peer), peer)):
        if quorum(nodes):
            break
        nodes.append(peer)
        waited_ns = wait_ns(peer)
    return waited_ns


class QuorumRtt:
    """The estimated time for a quorum to respond, cached until a turn brings a new sample."""

    def __init__(self, options: PaxosOptions, quorums: QuorumConfig) -> None:
        self.options = options
        self.quorums = quorums
        self.table = RttTable()
        self.has_new_sample = False
        """Whether this turn has added an RTT sample."""
        self.cached_estimate: tuple[int, int] | None = None

    def add_sample(self, peer: NodeId, took_ns: int) -> None:
        """Add an RTT sample for `peer`."""
        self.table.add(peer, took_ns)
        self.has_new_sample = True

    def invalidate(self) -> None:
        """Invalidate the cached estimate, after new samples or a view change."""
        self.has_new_sample = False
        self.cached_estimate = None

    def estimate(self) -> tuple[int, int]:
        """Return (smoothed RTT, retransmission timeout) of the fastest quorum, with 0 for unknown."""
        if self.cached_estimate is None:
            node, peers, decide = self.quorums.node, self.quorums.peers, self.quorums.has_quorum
            self.cached_estimate = (
                quorum_wait_ns(node, peers, self.table.smoothed_ns, decide),
                quorum_wait_ns(node, peers, self.table.timeout_ns, decide),
            )
        return self.cached_estimate

    def retry_timeout_ns(self) -> int:
        """Return the first retransmission timeout of a request, clamped to the configured limits."""
        options = self.options
        return max(options.retry_ns, min(self.estimate()[1], options.retry_max_ns))
