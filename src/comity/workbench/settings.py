"""The settings of a workbench run."""

from collections.abc import Callable, Collection
from math import log

import msgspec

from comity.replica import SeededRng
from comity.workbench.topologies import TOPOLOGIES

FAULTS = {"partition": "heal", "kill": "restart", "pause": "resume"}
"""Maps each kind of fault to the name of the event that ends it."""
CLOCKS = ("real", "virtual")
DISTRIBUTIONS: dict[str, Callable[[SeededRng], float]] = {
    "constant": lambda _: 1.0,
    "uniform": lambda stream: 2 * stream.unit(),
    "exponential": lambda stream: -log(1 - stream.unit()),
}
"""Latency distributions by name. Each function draws a factor with mean 1."""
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
"""The lowest and highest permitted value of each numeric setting that has limits."""
NEVER = 1 << 62
"""A time in nanoseconds that stands for no deadline."""


class Unusable(ValueError):
    """A run cannot start because its settings, program or output directory are invalid."""


def nanoseconds(seconds: float) -> int:
    """Convert seconds to whole nanoseconds."""
    return round(seconds * 1e9)


def require_among(what: str, name: str, names: Collection[str]) -> None:
    """Raise `Unusable` unless `name` is in `names`. `what` names the setting in the message."""
    if name not in names:
        raise Unusable(f"unknown {what} {name!r}: choose from {', '.join(names)}")


class Fault(msgspec.Struct, frozen=True):
    """A partition, kill or pause of some nodes. Times are measured from when all nodes have started."""

    kind: str
    begin_seconds: float
    end_seconds: float
    nodes: tuple[str, ...]
    others: tuple[str, ...] = ()
    """For a partition, the nodes that `nodes` cannot reach. The default is all other nodes."""
    one_way: bool = False
    """For a partition, True if `nodes` can still receive messages from the others."""


class Bounds(msgspec.Struct, frozen=True, kw_only=True):
    """Limits on the resources that a program can make the workbench use."""

    line_bytes: int = 4 << 20
    """Maximum length of an output line. A longer line ends the run."""
    waiting_bytes: int = 64 << 20
    """Maximum size of the messages in flight, and separately of those unread. Exceeding it ends the run."""
    service_bytes: int = 64 << 20
    """Maximum size of the keys and values in one service. Exceeding it ends the run."""
    history_bytes: int = 64 << 20
    """Maximum size of the history. Beyond it, the clients stop early."""
    journal_bytes: int = 32 << 20
    """Maximum size of the messages kept for the report. Later messages are only counted."""
    log_bytes: int = 8 << 20
    """Maximum size of a node's standard error log. Of any further output, only the last lines are kept."""
    real_seconds: float = 600
    """Maximum wall-clock duration of a run that uses the virtual clock."""


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a run. Invalid values raise `Unusable`.

    All but `schedule` and `bounds` are also options of `comity workbench run`, under the same names.
    """

    nodes: int = 3
    clients: int = 0
    """Number of clients; 0 means two per node."""
    seconds: float = 10
    """The duration of the load, without startup and the final phase."""
    rate: float = 50
    """The target number of requests per second, across all clients. Each client waits for its reply or
    timeout, so slow nodes lower the actual rate.
    """
    seed: int = 0
    clock: str = "real"
    topology: str = "grid"
    """The neighbour topology that the broadcast workload suggests to the nodes."""
    latency_ms: float = 0
    distribution: str = "constant"
    """The name of the distribution of message latencies, whose mean is `latency_ms`."""
    loss: float = 0
    """The probability that a message between two nodes is lost."""
    faults: tuple[str, ...] | None = None
    """The kinds of fault to generate at random: keys of `FAULTS`. For the default, see `fault_kinds`."""
    fault_seconds: float = 2
    """The approximate duration of each generated fault."""
    schedule: tuple[Fault, ...] = ()
    """An explicit sequence of non-overlapping faults, used instead of randomly generated ones."""
    timeout_seconds: float = 2
    """How long a client waits for a reply before it records the outcome as unknown."""
    settle_seconds: float = 10
    """The fault-free time that nodes get to converge before the final reads, in workloads that have those."""
    start_seconds: float = 10
    """How long a node may take to answer a startup request or a tick of the virtual clock."""
    model: str = ""
    """The consistency model to check; empty for the workload's default."""
    availability: float = 0
    """The fraction of requests that must succeed for the run to pass."""
    bounds: Bounds = Bounds()

    def __post_init__(self) -> None:
        for name, (low, high) in RANGES.items():
            if not low <= (value := getattr(self, name)) <= high:
                raise Unusable(f"{name.replace('_', '-')} must be from {low} to {high}, not {value}")
        require_among("clock", self.clock, CLOCKS)
        require_among("topology", self.topology, TOPOLOGIES)
        require_among("distribution", self.distribution, DISTRIBUTIONS)
        for kind in (*self.fault_kinds, *(fault.kind for fault in self.schedule)):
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
    def client_count(self) -> int:
        """Return the number of clients, with the default resolved."""
        return self.clients or 2 * self.nodes

    @property
    def fault_kinds(self) -> tuple[str, ...]:
        """Return the kinds of fault to generate: by default partitions, which even a program that stores
        nothing on disk must survive.
        """
        if self.faults is not None:
            return self.faults
        return ("partition",) if self.nodes > 1 and not self.schedule else ()

    @property
    def names(self) -> list[str]:
        """Return the node names: n0, n1, and so on."""
        return [f"n{number}" for number in range(self.nodes)]
