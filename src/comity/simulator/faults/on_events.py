"""Faults that wait for an event, because one that follows the clock seldom hits a step of a millisecond.

The simulator infers the events from a node's log, its I/O and its state, so the node has no hooks for them.
"""

from collections.abc import Callable, Hashable

from msgspec.structs import replace

from comity.node.host import Host
from comity.node.runtime.turn import Turn
from comity.replica import SeededRng
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Fault
from comity.units import MICROSECOND_NS

_LOGGED = {
    "move sealed": "move-sealed",
    "move switched": "move-switched",
    "move is over": "move-finished",
    **dict.fromkeys(("move opened again", "move begins anew", "move given up"), "move-setback"),
    "destructive command": "destructive-command",
}
_JOBS = {
    "snapshot-read": "snapshot-read",
    "snapshot-install": "snapshot-install",
    "backlog": "backlog-read",
}
EVENTS = (
    *("move-begun", *dict.fromkeys(_LOGGED.values()), *_JOBS.values()),
    *("transaction-prepared", "wal-segment", "backup-barrier", "backup-segment"),
)
"""The values of `Fault.on`. A workload that runs a backup has to report "backup-segment" itself."""
_KINDS = (
    *("crash", "crash", "crash-in-turn", "crash-all", "restart", "pause"),
    *("isolate", "one-way", "freeze-links", "reset-links", "scatter-leaders"),
)
_LINK_KINDS = ("one-way", "freeze-links")
_DURATIONS_MS = (20, 120, 500, 1200)
_MAX_DELAYS_US = (200, 2_000, 20_000)
"""The time of about one message, one commit and one storage job."""


def plan_event_faults(stream: SeededRng, nodes: int, duration_ms: int) -> tuple[Fault, ...]:
    """Plan a few short faults that leave the disks intact, for a random subset of the `EVENTS`."""
    kinds = stream.shuffled([kind for kind in _KINDS if nodes > 1 or kind not in _LINK_KINDS])[:4]
    faults = []
    for event in stream.shuffled(list(EVENTS))[: stream.between(3, 7)]:
        kind, order = stream.pick(kinds), stream.shuffled(list(range(1, nodes + 1)))
        fault = Fault(
            at_ms=stream.below(1 + duration_ms * 2 // 3),
            kind=kind,
            nodes=tuple(order[: 2 if kind in _LINK_KINDS else 1]),
            duration_ms=stream.pick(_DURATIONS_MS),
            on=event,
            delay_us=stream.below(stream.pick(_MAX_DELAYS_US)),
            at_event_node=stream.chance(0.6),
        )
        faults.append(fault)
    return tuple(sorted(faults, key=lambda fault: fault.at_ms))


class Triggers:
    """The faults that wait for an event. Each event sets off the one that has waited longest."""

    def __init__(self, cluster: Cluster, strike: Callable[[Fault], None]) -> None:
        self._cluster = cluster
        self._strike = strike
        self._armed: list[Fault] = []
        self._ongoing: dict[int, set[tuple[str, Hashable]]] = {}
        """What each node was in the middle of when it last had output."""

    def arm(self, fault: Fault) -> None:
        """Let a fault strike once, after the next event that is named by its `on`."""
        if not self._armed:
            processes = self._cluster.processes.values()
            self._ongoing = {each.number: _ongoing_at(each.host) for each in processes if each.host}
            self._cluster.event_watcher = self
        self._armed.append(fault)

    def disarm(self) -> None:
        """Forget the waiting faults, and stop watching the nodes."""
        self._armed.clear()
        self._cluster.event_watcher = None

    def report(self, event: str, node: int) -> None:
        """Announce an event at `node`, or with 0 outside the cluster. No fault strikes within this call."""
        fault = next((each for each in self._armed if each.on == event), None)
        if fault is None:
            return
        self._armed.remove(fault)
        if not self._armed:
            self.disarm()
        if fault.at_event_node and node and fault.nodes:
            swapped = {fault.nodes[0]: node, node: fault.nodes[0]}
            fault = replace(fault, nodes=tuple(swapped.get(each, each) for each in fault.nodes))
        self._cluster.world.after(fault.delay_us * MICROSECOND_NS, self._strike, fault)

    def on_log_event(self, node: int, event: str) -> None:
        """See `EventWatcher.on_log_event`."""
        if event in _LOGGED:
            self.report(_LOGGED[event], node)

    def on_output(self, host: Host, turn: Turn) -> None:
        """See `EventWatcher.on_output`."""
        node, ongoing = host.context.node, _ongoing_at(host)
        events = {event for event, _ in ongoing - self._ongoing.get(node, set())}
        self._ongoing[node] = ongoing
        events.update(_JOBS[job.kind] for job in turn.jobs if job.kind in _JOBS)
        if turn.wal_write is not None and turn.wal_write.creates:
            events.add("wal-segment")
        for event in sorted(events):
            self.report(event, node)


def _ongoing_at(host: Host) -> set[tuple[str, Hashable]]:
    """Return the moves, transactions and barriers at a node, each as its first event and an identity."""
    found: set[tuple[str, Hashable]] = {
        ("transaction-prepared", (group.number, name))
        for group in host.router.log_replicas()
        for name in group.machine.context.txns.votes
    }
    found.update(("move-begun", name) for name in host.metadata_group.catalogue.migrations)
    if host.context.groups_at_barrier is not None:
        found.add(("backup-barrier", None))
    return found
