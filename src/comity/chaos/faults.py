"""The nemesis, which injects faults into a running cluster and heals them.

Each fault is injected, left in place for a random time, and healed. The nemesis then usually waits for the
cluster to recover. Choices come from a seeded generator, but a seed does not fix a run: the victims depend on
which node leads, and later choices can shift with the machine's timing.
"""

import random
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import redis

from comity.chaos.cluster import Cluster, NotConverged
from comity.chaos.servers import Server, Servers
from comity.ops.processes import ProcessFailed

READY_TIMEOUT_S = 30.0
"""How long the cluster gets to become healthy after a fault."""
FLAP_PAUSE_S = 0.25
"""How long a flapping fault leaves the network cut, and then healed, in each cycle."""
COOLDOWN_S = 3.0
"""How long clients keep running after the last fault is healed, to show that the cluster recovered."""


@dataclass(slots=True)
class FaultEvent:
    """One injected fault. `detail` describes the affected nodes. Times are monotonic, and `healed_ns` is 0
    until the fault is healed.
    """

    kind: str
    detail: str
    began_ns: int
    healed_ns: int = 0


@dataclass(frozen=True, slots=True)
class Fault:
    """A type of fault that the nemesis can inject. `Servers.restore` heals every type, but does not undo a
    resharding.
    """

    kind: str
    inject: Callable[[Servers, random.Random], str]
    """Injects the fault and returns a description of the affected nodes."""
    hold_s: tuple[float, float]
    """The minimum and maximum duration, in seconds."""
    weight: int = 2
    """The relative probability of this fault within its family, a group of related faults such as "kill"."""
    flaps: bool = False
    """Whether the network is repeatedly healed and cut again while the fault lasts."""


def _names(nodes: Sequence[Server]) -> str:
    return ", ".join(node.name for node in nodes)


def _leader_or_any(cluster: Servers, rng: random.Random) -> Server:
    return cluster.leader() or rng.choice(cluster.nodes)


def _kill(victims: Sequence[Server]) -> str:
    for node in victims:
        node.kill()
    return _names(victims)


def _kill_one(cluster: Servers, rng: random.Random) -> str:
    return _kill([rng.choice(cluster.nodes)])


def _kill_leader(cluster: Servers, rng: random.Random) -> str:
    return _kill([_leader_or_any(cluster, rng)])


def _kill_majority(cluster: Servers, rng: random.Random) -> str:
    return _kill(rng.sample(cluster.nodes, cluster.quorum))


def _kill_all(cluster: Servers, rng: random.Random) -> str:
    return _kill(rng.sample(cluster.nodes, len(cluster.nodes)))


def _pause(victims: Sequence[Server]) -> str:
    for node in victims:
        node.pause()
    return _names(victims)


def _pause_one(cluster: Servers, rng: random.Random) -> str:
    return _pause([rng.choice(cluster.nodes)])


def _pause_leader(cluster: Servers, rng: random.Random) -> str:
    return _pause([_leader_or_any(cluster, rng)])


def _pause_majority(cluster: Servers, rng: random.Random) -> str:
    return _pause(rng.sample(cluster.nodes, cluster.quorum))


def _restart_one(cluster: Servers, rng: random.Random) -> str:
    """Stop a random node gracefully. `Servers.restore` starts it again."""
    node = rng.choice(cluster.nodes)
    node.stop()
    return node.name


def _restart_leader(cluster: Servers, rng: random.Random) -> str:
    """Stop the leader gracefully. `Servers.restore` starts it again."""
    node = _leader_or_any(cluster, rng)
    node.stop()
    return node.name


def _cut_links_between(cluster: Servers, one: Sequence[Server], other: Sequence[Server]) -> None:
    for left in one:
        for right in other:
            cluster.network.cut(left.number, right.number)
            cluster.network.cut(right.number, left.number)


def _others(cluster: Servers, node: Server) -> list[Server]:
    return [other for other in cluster.nodes if other is not node]


def _isolate_leader(cluster: Servers, rng: random.Random) -> str:
    node = _leader_or_any(cluster, rng)
    _cut_links_between(cluster, [node], _others(cluster, node))
    return f"{node.name} alone"


def _partition_minority(cluster: Servers, rng: random.Random) -> str:
    minority = rng.sample(cluster.nodes, (len(cluster.nodes) - 1) // 2)
    majority = [node for node in cluster.nodes if node not in minority]
    _cut_links_between(cluster, minority, majority)
    return f"{_names(minority)} | {_names(majority)}"


def _drop_outgoing(cluster: Servers, rng: random.Random) -> str:
    node = _leader_or_any(cluster, rng) if rng.random() < 0.5 else rng.choice(cluster.nodes)
    for other in _others(cluster, node):
        cluster.network.cut(node.number, other.number)
    return f"{node.name} can receive but not send"


def _drop_incoming(cluster: Servers, rng: random.Random) -> str:
    node = _leader_or_any(cluster, rng) if rng.random() < 0.5 else rng.choice(cluster.nodes)
    for other in _others(cluster, node):
        cluster.network.cut(other.number, node.number)
    return f"{node.name} can send but not receive"


def _partition_pair(cluster: Servers, rng: random.Random) -> str:
    one, other = rng.sample(cluster.nodes, 2)
    _cut_links_between(cluster, [one], [other])
    return f"{one.name} and {other.name} cannot reach each other"


def _reshard(cluster: Servers, rng: random.Random) -> str:
    """Reshard the `default` keyspace while clients are using it."""
    assert isinstance(cluster, Cluster)
    shards = rng.randint(1, 4)
    with rng.choice(cluster.nodes).client() as client:
        try:
            client.execute_command("KEYSPACE", "ALTER", "default", "SHARDS", str(shards))
        except redis.RedisError as error:
            return f"refused: {error}"
    return f"{shards} shards"


FaultFamilies = Mapping[str, Sequence[Fault]]
FAULT_FAMILIES: FaultFamilies = {
    "kill": (
        Fault("kill -9 one", _kill_one, (0.0, 4.0), weight=3),
        Fault("kill -9 leader", _kill_leader, (0.0, 4.0), weight=4),
        Fault("kill -9 majority", _kill_majority, (0.0, 3.0), weight=1),
        Fault("kill -9 all", _kill_all, (0.0, 1.0), weight=1),
    ),
    "pause": (
        Fault("pause one", _pause_one, (0.3, 5.0)),
        Fault("pause leader", _pause_leader, (0.3, 5.0), weight=3),
        Fault("pause majority", _pause_majority, (0.3, 3.0), weight=1),
    ),
    "restart": (
        Fault("restart one", _restart_one, (0.0, 2.0)),
        Fault("restart leader", _restart_leader, (0.0, 2.0)),
    ),
    "cut": (
        Fault("cut off leader", _isolate_leader, (1.0, 8.0), weight=3),
        Fault("split", _partition_minority, (1.0, 8.0)),
        Fault("cut one way: mute", _drop_outgoing, (1.0, 6.0)),
        Fault("cut one way: deaf", _drop_incoming, (1.0, 6.0)),
        Fault("cut partly", _partition_pair, (1.0, 8.0)),
        Fault("cut flapping", _isolate_leader, (2.0, 6.0), flaps=True),
    ),
    "move": (Fault("move", _reshard, (0.0, 2.0)),),
}
"""The groups of related faults that `--faults` can select, by name."""


def draw_fault(families: Sequence[str], rng: random.Random, known: FaultFamilies = FAULT_FAMILIES) -> Fault:
    """Pick a family uniformly at random, then one of its faults by weight."""
    faults = known[rng.choice(list(families))]
    return rng.choices(faults, [fault.weight for fault in faults])[0]


def _ignore(event: FaultEvent) -> None:
    pass


class Nemesis(threading.Thread):
    """A thread that injects and heals faults, one or two at a time, until `finish` is called.

    `events` lists the injected faults, `crashes` the nodes that exited unexpectedly or failed to stop, and
    `recoveries_missed` the recoveries that timed out. `on_event` is called in this thread when a fault starts
    and when it is healed. `known` replaces the default fault families.
    """

    def __init__(
        self,
        cluster: Servers,
        families: Sequence[str],
        seed: int,
        on_event: Callable[[FaultEvent], None] | None = None,
        known: FaultFamilies | None = None,
    ) -> None:
        super().__init__(name="nemesis", daemon=True)
        self.events: list[FaultEvent] = []
        self.crashes: list[str] = []
        self.recoveries_missed: list[str] = []
        self.error: Exception | None = None
        """The exception that ended the thread, if any. The caller must re-raise it."""
        self._cluster = cluster
        self._families = list(families)
        self._faults_by_family = known or FAULT_FAMILIES
        self._rng = random.Random(f"nemesis {seed}")
        self._on_event = on_event or _ignore
        self._stop_requested = threading.Event()

    def run(self) -> None:
        """Inject faults until `finish` is called. All faults are healed on return."""
        try:
            while not self._stop_requested.wait(self._rng.uniform(0.5, 3.0)):
                self._one_round()
        except Exception as error:  # noqa: BLE001  # the caller re-raises it
            self.error = error
        finally:
            self._cluster.restore()

    def finish(self) -> None:
        """Ask the thread to stop, and wait until it has healed all faults and exited."""
        self._stop_requested.set()
        self.join()

    def _one_round(self) -> None:
        """Inject one or two faults, hold and heal them, and usually wait for recovery."""
        self._record_crashes()
        fault = draw_fault(self._families, self._rng, self._faults_by_family)
        events = [self._inject(fault)]
        if self._rng.random() < 0.2:
            events.append(self._inject(draw_fault(self._families, self._rng, self._faults_by_family)))
        for _ in self._hold_fault(fault):
            self._cluster.network.heal()
            self._stop_requested.wait(FLAP_PAUSE_S)
            fault.inject(self._cluster, self._rng)
        self._record_crashes()
        self._cluster.restore()
        for event in events:
            event.healed_ns = time.monotonic_ns()
            self._on_event(event)
        if self._rng.random() < 0.8:
            self._wait_for_recovery(events)

    def _inject(self, fault: Fault) -> FaultEvent:
        event = FaultEvent(fault.kind, "", time.monotonic_ns())
        self.events.append(event)
        try:
            event.detail = fault.inject(self._cluster, self._rng)
        except ProcessFailed as failure:
            event.detail = "did not stop"
            self.crashes.append(str(failure))
        self._on_event(event)
        return event

    def _hold_fault(self, fault: Fault) -> Iterator[None]:
        """Wait for the fault's duration. For a flapping fault, yield each time it should flap."""
        deadline = time.monotonic() + self._rng.uniform(*fault.hold_s)
        while (left := deadline - time.monotonic()) > 0:
            if self._stop_requested.wait(min(left, FLAP_PAUSE_S) if fault.flaps else left):
                return
            if fault.flaps:
                yield

    def _wait_for_recovery(self, events: Sequence[FaultEvent]) -> None:
        try:
            self._cluster.wait_ready(READY_TIMEOUT_S)
        except NotConverged as late:
            kinds = " and ".join(event.kind for event in events)
            self.recoveries_missed.append(f"after {kinds}: {late}")
        except ProcessFailed:
            self._record_crashes()

    def _record_crashes(self) -> None:
        self.crashes.extend(
            f"{node.name} exited unexpectedly with exit code {node.exit_code}\n{node.tail()}"
            for node in self._cluster.processes
            if node.crashed()
        )
