"""The progress checks: what a healthy cluster under load must not do, although it would be safe."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from comity.node.groups.log.replica import LogReplica
from comity.node.runtime.turn import Envelope
from comity.protocols.raft import RaftCore
from comity.simulator.errors import ViolationFound
from comity.simulator.load.client import LoadClient
from comity.simulator.load.ledger import VALUE_LABEL
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Load
from comity.simulator.sim_profiles import NAME
from comity.units import MILLISECOND_NS, SECOND_NS

SAMPLE_NS = 100 * MILLISECOND_NS
MAX_LINK_DELAY_NS = 2 * SECOND_NS
MAX_QUEUED_WORK_US = 5_000_000
"""The most CPU time that the writes may need which one node has admitted and not yet answered."""
MAX_LIGHT_WAIT_NS = 3 * SECOND_NS
MAX_LAG_NS = 5 * SECOND_NS
CAUGHT_UP_LAG_NS = 500 * MILLISECOND_NS
MAX_REPEATED_SHARE = 0.25
"""The bytes of values that cross a link again, as a share of those that cross it for the first time."""
MAX_OVERDUE_MS = 2_000
"""How long an expired key may stay, by the log's clock."""
MAX_MEMORY_FACTOR = 1.5


class ProgressChecks:
    """Watches a cluster from the start of its load. Nothing is required until the last fault has ended."""

    def __init__(self, cluster: Cluster, load: Load) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._load = load
        self._faults = cluster.case.faults
        healthy_ms = max((fault.at_ms + fault.duration_ms for fault in self._faults), default=0)
        self._healthy_from_ns = self._world.now_ns + round(healthy_ms * MILLISECOND_NS)
        self.is_recovering = bool(self._faults)
        """Whether a replica has yet to catch up after the faults."""
        self._terms = self._current_terms()
        self._applied: deque[int] = deque(maxlen=MAX_LAG_NS // SAMPLE_NS)
        """The highest applied index at each recent sample, the latest first."""
        self._sent_values: set[tuple[int, int, bytes]] = set()
        self._first_bytes = self._repeated_bytes = 0
        self._other_observer = cluster.network.on_frame
        cluster.network.on_frame = self._on_frame

    def _fail(self, kind: str, detail: str, node: int = 0) -> None:
        raise ViolationFound(kind, f"under the load {self._load.theme!r}, {detail}", node)

    def on_error(self, node: int, sent_ns: int, description: str) -> None:
        """Handle a request that has failed."""
        if sent_ns >= self._healthy_from_ns:
            self._fail("unavailable", description, node)

    def _on_frame(
        self, source: int, target: int, sent_ns: int, arrival_ns: int, envelopes: Sequence[Envelope]
    ) -> None:
        if self._other_observer is not None:
            self._other_observer(source, target, sent_ns, arrival_ns, envelopes)
        if arrival_ns - sent_ns > MAX_LINK_DELAY_NS:
            delay_ms = (arrival_ns - sent_ns) // MILLISECOND_NS
            self._fail("backlog", f"the link from node {source} to {target} queues {delay_ms} ms", source)
        for _, _, body in envelopes:
            for serial, size in VALUE_LABEL.findall(body):
                if (source, target, serial) in self._sent_values:
                    self._repeated_bytes += int(size)
                else:
                    self._sent_values.add((source, target, serial))
                    self._first_bytes += int(size)

    def sample(self, light_clients: Sequence[LoadClient]) -> None:
        """Check the cluster's state. Call this every `SAMPLE_NS`."""
        now_ns, replicas = self._world.now_ns, self._replicas()
        self._applied.appendleft(max(each.machine.applied for each in replicas.values()))
        before, self._terms = self._terms, self._current_terms()
        if now_ns <= self._healthy_from_ns:
            return
        if before != self._terms:
            self._fail("election", f"the terms or views have changed from {before} to {self._terms}")
        if self.is_recovering:
            self.is_recovering = bool(self._straggler(CAUGHT_UP_LAG_NS))
        elif straggler := self._straggler(MAX_LAG_NS):
            self._fail("backlog", straggler)
        for node, replica in replicas.items():
            self._check_queue(node, replica)
            self._check_clean_up(node, replica)
        for client in filter(lambda each: each.unanswered, light_clients):
            sent_ns, request = client.unanswered[0]
            if now_ns - max(sent_ns, self._healthy_from_ns) > MAX_LIGHT_WAIT_NS:
                waited_ms = (now_ns - sent_ns) // MILLISECOND_NS
                self._fail("starved", f"a single {request.words[0]} has waited {waited_ms} ms", client.node)

    def check_caught_up(self) -> None:
        """Check that the replicas have recovered from the faults. Call this before the load ends."""
        if self.is_recovering:
            after_ms = (self._world.now_ns - self._healthy_from_ns) // MILLISECOND_NS
            self._fail("catch-up", f"{after_ms} ms after the fault, {self._straggler(CAUGHT_UP_LAG_NS)}")

    def check_traffic(self) -> None:
        """Check that few values have crossed a link twice, unless a fault has made that necessary."""
        if not self._faults and self._repeated_bytes > MAX_REPEATED_SHARE * self._first_bytes:
            self._fail("resends", f"{self._first_bytes} bytes were sent, and {self._repeated_bytes} again")

    def _replicas(self) -> dict[int, LogReplica]:
        """Return the running replicas of the keyspace under test, by node."""
        name = NAME if self._cluster.trial.prefix else "default"
        return {
            node: replica
            for node, process in self._cluster.processes.items()
            for replica in (process.host.router.replicas.values() if process.host else ())
            if isinstance(replica, LogReplica) and replica.name.partition(":")[0] == name
        }

    def _current_terms(self) -> dict[str, int]:
        """Return the highest Raft term and view number. A replica that returns needs new views."""
        hosts = [process.host for process in self._cluster.processes.values() if process.host]
        cores = [host.default.core for host in hosts]
        terms = {"term": max(core.term for core in cores if isinstance(core, RaftCore))}
        groups = [group for host in hosts for group in host.metadata_group.catalogue.groups_of(NAME)]
        if groups and not self._faults:
            terms["view"] = max(group.view.epoch for group in groups)
        return terms

    def _straggler(self, lag_ns: int) -> str:
        """Describe a replica that lacks what another had applied `lag_ns` ago, or return ""."""
        replicas, samples = self._replicas(), lag_ns // SAMPLE_NS
        wanted = self._applied[samples - 1] if len(self._applied) >= samples else 0
        for node, process in self._cluster.processes.items():
            if process.host is None or node not in replicas:
                return f"node {node} has no replica"
            if (applied := replicas[node].machine.applied) < wanted:
                return f"node {node} has applied only {applied} of {self._applied[0]} entries"
            for group in process.host.metadata_group.catalogue.groups_of(NAME):
                if len(group.view.nodes) < len(replicas):
                    return f"the view has only the nodes {group.view.nodes}"
        return ""

    def _check_queue(self, node: int, replica: LogReplica) -> None:
        hardware, waiting = self._cluster.case.settings.hardware, replica.writes.queue.waiting_commands
        if hardware is not None and waiting * hardware.command_us > MAX_QUEUED_WORK_US:
            work_ms = waiting * hardware.command_us // 1000
            self._fail("backlog", f"node {node} has admitted {waiting} writes, which take {work_ms} ms", node)

    def _check_clean_up(self, node: int, replica: LogReplica) -> None:
        machine, limit = replica.machine, self._load.maxmemory
        first_ms = machine.next_expiry_ms()
        if first_ms is not None and machine.stamp_ms - first_ms > MAX_OVERDUE_MS:
            self._fail("clean-up", f"a key that expired {machine.stamp_ms - first_ms} ms ago is stored", node)
        if limit and machine.context.weight > MAX_MEMORY_FACTOR * limit:
            self._fail("clean-up", f"{machine.context.weight} bytes are stored; maxmemory is {limit}", node)
