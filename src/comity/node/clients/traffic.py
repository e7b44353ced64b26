"""The totals and current rates of a node's client traffic, and the peak size of its data."""

from collections import deque
from collections.abc import Callable
from operator import attrgetter
from typing import NamedTuple

from comity.node.clients.manager import ClientManager
from comity.units import MILLISECOND_NS, SECOND_NS

SLOT_NS = 500 * MILLISECOND_NS
"""The length of a time slot: the interval at which the totals are sampled."""
WINDOW_SLOTS = 3
"""Rates cover the current time slot and this many before it."""


class Totals(NamedTuple):
    """Counts of client traffic since the node started."""

    commands: int
    received_bytes: int
    sent_bytes: int


class TrafficMeter:
    """Samples the totals before the first input of each time slot, so an idle node needs no timer."""

    def __init__(self, clients: ClientManager, used_memory: Callable[[], int]) -> None:
        self.clients = clients
        self.context = clients.context
        self.used_memory = used_memory
        self.next_sample_ns = 0
        """The time from which the next input must be preceded by a call of `sample`."""
        self._peak_memory = 0
        self._samples: deque[tuple[int, Totals]] = deque(maxlen=WINDOW_SLOTS + 1)
        """The start of each recent slot that had input, with the totals at that time."""

    def totals(self) -> Totals:
        """Return the current totals, without the traffic of the probe."""
        metrics, connections = self.context.metrics, self.clients.listed_connections()
        return Totals(
            self.clients.command_index.total_calls(),
            metrics.received_bytes + sum(map(attrgetter("received_bytes"), connections)),
            metrics.sent_bytes + sum(map(attrgetter("sent_bytes"), connections)),
        )

    def sample(self) -> None:
        """Record the totals at the start of the current slot."""
        start_ns = self.context.now_ns // SLOT_NS * SLOT_NS
        self._samples.append((start_ns, self.totals()))
        self.next_sample_ns = start_ns + SLOT_NS
        self.peak_memory()

    def rates(self) -> list[float]:
        """Return how much each of the totals has recently grown per second."""
        now_ns, totals = self.context.now_ns, self.totals()
        start_ns = (now_ns // SLOT_NS - WINDOW_SLOTS) * SLOT_NS
        before = next((then for at_ns, then in self._samples if at_ns >= start_ns), totals)
        seconds = (now_ns - start_ns) / SECOND_NS
        return [max(0, now - then) / seconds for now, then in zip(totals, before, strict=True)]

    def peak_memory(self) -> int:
        """Sample the size of the data, and return the largest sample."""
        self._peak_memory = max(self._peak_memory, self.used_memory())
        return self._peak_memory

    def reset(self) -> None:
        """Forget the samples and the peak."""
        self._samples.clear()
        self._peak_memory = 0
        self.sample()
