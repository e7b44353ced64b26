"""Load balancing strategies that pick a node for a request.

A balancer chooses among equivalent nodes and keeps no statistics. The caller tracks requests in flight,
observed latency, and the latency that each node reports.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Protocol

VIRTUAL_NODES = 100
"""The points per node on the hash ring. With this many, the nodes' shares differ by about a tenth."""
LOAD_BOUND = 1.25
"""With consistent hashing, a node gets a request only while its load is below this multiple of the
average.
"""

RandomSource = Callable[[], float]
"""Returns a random number in [0, 1)."""


class Candidate(Protocol):
    """A node and its load statistics, as a balancer needs them."""

    @property
    def name(self) -> str:
        """A stable identifier of the node."""

    @property
    def in_flight(self) -> float:
        """The number of this client's unanswered requests to the node."""

    @property
    def observed_latency(self) -> float:
        """The recent latency that this client has observed; 0 if there is no sample."""

    @property
    def reported_latency(self) -> float:
        """The latency that the node reports over all its clients; 0 if it has not reported."""


class Balancer(Protocol):
    """A strategy for choosing the node that gets a request."""

    def choose[Node: Candidate](self, nodes: Sequence[Node], key: bytes) -> Node:
        """Return one of `nodes`, which is not empty. `key` is the request's key, or b"" if it has none."""


class RoundRobin:
    """Chooses the nodes in turn, regardless of load, from the index `first` or else a random one."""

    def __init__(self, draw: RandomSource, first: int | None = None) -> None:
        self._next = int(1000 * draw()) if first is None else first - 1

    def choose[Node: Candidate](self, nodes: Sequence[Node], key: bytes) -> Node:
        self._next += 1
        return nodes[self._next % len(nodes)]


class LeastConnections:
    """Chooses the node with the fewest requests in flight, breaking ties at random."""

    def __init__(self, draw: RandomSource) -> None:
        self._random = draw

    def choose[Node: Candidate](self, nodes: Sequence[Node], key: bytes) -> Node:
        min_in_flight = min(node.in_flight for node in nodes)
        idle = [node for node in nodes if node.in_flight == min_in_flight]
        return idle[int(self._random() * len(idle))]


class TwoChoices:
    """Chooses the less loaded of two random nodes, by observed latency and requests in flight.

    This is nearly as good as comparing all nodes, and avoids herding on one that was just idle (Mitzenmacher,
    2001).
    """

    def __init__(self, draw: RandomSource) -> None:
        self._random = draw

    def choose[Node: Candidate](self, nodes: Sequence[Node], key: bytes) -> Node:
        one, other = pick_two(nodes, self._random)
        return other if self.load(other) < self.load(one) else one

    def load(self, node: Candidate) -> float:
        """Estimate how long one more request to `node` would take."""
        return (1 + node.in_flight) * node.observed_latency


class ResourceBased(TwoChoices):
    """Like `TwoChoices`, but uses the latency that nodes report, which reflects the load from all clients."""

    def load(self, node: Candidate) -> float:
        return (1 + node.in_flight) * node.reported_latency


def pick_two[Node: Candidate](nodes: Sequence[Node], draw: RandomSource) -> tuple[Node, Node]:
    """Return two distinct random nodes, or the same one twice if there is only one."""
    count = len(nodes)
    first = int(draw() * count)
    second = (first + 1 + int(draw() * (count - 1))) % count
    return nodes[first], nodes[second]


class ConsistentHashing:
    """Sends each key to the same node, so that its caches stay warm.

    Adding or removing a node remaps only its share of the keys (Karger et al., 1997). An overloaded node
    spills over to the next (Mirrokni, Thorup and Zadimoghaddam, 2018).
    """

    def __init__(self, draw: RandomSource) -> None:
        self._names: tuple[str, ...] = ()
        self._ring: list[tuple[int, int]] = []

    def choose[Node: Candidate](self, nodes: Sequence[Node], key: bytes) -> Node:
        """Return the first node after the key on the ring that is below the load bound."""
        names = tuple(node.name for node in nodes)
        if names != self._names:
            self._ring = sorted(
                (_ring_position(f"{name} {copy}".encode()), at)
                for at, name in enumerate(names)
                for copy in range(VIRTUAL_NODES)
            )
            self._names = names
        max_load = LOAD_BOUND * (1 + sum(node.in_flight for node in nodes)) / len(nodes)
        start = bisect_left(self._ring, (_ring_position(key), 0))
        for step in range(len(self._ring)):
            node = nodes[self._ring[(start + step) % len(self._ring)][1]]
            if node.in_flight < max_load:
                return node
        raise AssertionError("every node has more than the average load")


def _ring_position(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=8).digest(), "big")


BALANCERS: dict[str, Callable[[RandomSource], Balancer]] = {
    "round-robin": RoundRobin,
    "least-connections": LeastConnections,
    "consistent-hashing": ConsistentHashing,
    "resource-based": ResourceBased,
    "two-choices": TwoChoices,
}
