"""What the checks need to know about the cluster that they observe."""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from comity.simulator.runtime.external_backend import SimulatedEngine


@dataclass(frozen=True, kw_only=True)
class Surroundings:
    """A simulation provides this, and so can a test with a driver of its own."""

    backend: Callable[[], SimulatedEngine]
    event_count: Callable[[], int]
    """A measure of the run's work so far."""
    damaged_nodes: Collection[int] = ()
    """The nodes whose stored data a fault has damaged or changed."""
    has_wrong_clocks: bool = False
