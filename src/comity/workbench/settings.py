"""What may be chosen about a run."""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import log

import msgspec

from comity.replica import SeededRng
from comity.workbench.topologies import TOPOLOGIES

FAULTS = {"partition": "heal", "kill": "restart", "pause": "resume"}
"""A kind of fault -> what ends it."""
CLOCKS = ("real", "virtual")
DISTRIBUTIONS: dict[str, Callable[[SeededRng], float]] = {
    "constant": lambda _: 1.0,
    "uniform": lambda stream: 2 * stream.unit(),
    "exponential": lambda stream: -log(1 - stream.unit()),
}
"""Name -> draws a number whose mean is 1."""
RANGES = {
    "nodes": (1, 100),
    "clients": (0, 1000),
    "seconds": (0.01, 3600),
    "rate": (0.01, 1_000_000),
    "latency_ms": (0, 60_000),
    "loss": (0, 1),
    "fault_seconds": (0.05, 3600),
    "timeout_seconds": (0.001, 600),
    "settle_seconds": (0, 600),
    "start_seconds": (0.01, 600),
    "availability": (0, 1),
}
NEVER = 1 << 62


class Unusable(ValueError):
    """A run cannot begin: its settings, its program or its folder are wrong."""


def nanoseconds(seconds: float) -> int:
    """Settings are in seconds, and a run counts nanoseconds."""
    return round(seconds * 1e9)


def require_among(what: str, name: str, names: Collection[str]) -> None:
    """Raise `Unusable` unless the name is one of those."""
    if name not in names:
        raise Unusable(f"unknown {what} {name!r}: choose from {', '.join(names)}")


class Fault(msgspec.Struct, frozen=True):
    """Something that happens to nodes for a while. Its times count from when all nodes have started."""

    kind: str
    begin_seconds: float
    end_seconds: float
    nodes: tuple[str, ...]
    others: tuple[str, ...] = ()
    """Of a partition, the nodes that `nodes` cannot reach; by default all the rest."""
    one_way: bool = False
    """Of a partition, whether `nodes` still hear the others."""


class Bounds(msgspec.Struct, frozen=True, kw_only=True):
    """What a program can make the workbench hold."""

    line_bytes: int = 4 << 20
    """A longer line ends the run."""
    waiting_bytes: int = 64 << 20
    """Of messages on their way or not yet read. More is a flood, and ends the run."""
    service_bytes: int = 64 << 20
    """Of keys and values in one service. More ends the run."""
    history_bytes: int = 64 << 20
    """Of operations. With more the clients stop early."""
    journal_bytes: int = 32 << 20
    """Of messages that are kept for the report. Later ones are only counted."""
    log_bytes: int = 8 << 20
    """Of a node's standard error. Beyond that only its end is kept."""
    real_seconds: float = 600
    """How long a run by the virtual clock may really take."""


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `comity workbench run`, by the same names. Wrong ones raise `Unusable`."""

    nodes: int = 3
    clients: int = 0
    """0 for two a node."""
    seconds: float = 10
    rate: float = 50
    """Requests a second, of all clients together."""
    seed: int = 0
    clock: str = "real"
    topology: str = "grid"
    latency_ms: float = 0
    distribution: str = "constant"
    loss: float = 0
    faults: tuple[str, ...] = ()
    fault_seconds: float = 2
    schedule: tuple[Fault, ...] = ()
    """Faults in place of those that the seed would choose, one after the other."""
    timeout_seconds: float = 2
    settle_seconds: float = 10
    start_seconds: float = 10
    model: str = ""
    availability: float = 0
    bounds: Bounds = Bounds()

    def __post_init__(self) -> None:
        for name, (least, most) in RANGES.items():
            if not least <= (value := getattr(self, name)) <= most:
                raise Unusable(f"{name.replace('_', '-')} must be from {least} to {most}, not {value}")
        require_among("clock", self.clock, CLOCKS)
        require_among("topology", self.topology, TOPOLOGIES)
        require_among("distribution", self.distribution, DISTRIBUTIONS)
        for kind in (*self.faults, *(fault.kind for fault in self.schedule)):
            require_among("fault", kind, FAULTS)
            if kind == "partition" and self.nodes == 1:
                raise Unusable("a partition needs at least two nodes")
        if self.faults and self.schedule:
            raise Unusable("set either faults or a schedule, not both")
        free = 0.0
        for fault in self.schedule:
            for node in (*fault.nodes, *fault.others):
                require_among("node", node, self.names)
            if len({*fault.nodes, *fault.others}) < len(fault.nodes) + len(fault.others):
                raise Unusable(f"{fault} names a node twice")
            if not free <= fault.begin_seconds <= fault.end_seconds <= self.seconds:
                raise Unusable(f"{fault} must start after the previous fault and end within {self.seconds} s")
            free = fault.end_seconds

    @property
    def names(self) -> list[str]:
        """Of the nodes."""
        return [f"n{number}" for number in range(self.nodes)]
