"""An operator who does what a stopped or refused node advises, and nothing else."""

from collections import Counter
from collections.abc import Callable

from comity.replica import AddMember, Member, Operation, ReplaceMembers
from comity.simulator.errors import ViolationFound
from comity.simulator.faults.lost_disk import wipe_gateway
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.process import Process
from comity.simulator.runtime.volume import WIPE_GATEWAY
from comity.simulator.settings import Fault
from comity.units import MILLISECOND_NS, SECOND_NS

REBUILD, EMPTY_DIRECTORY = "comity rebuild", "empty"
"""The words by which the advice for a server and that for a gateway are recognized."""
STEP_NS = 250 * MILLISECOND_NS
PATIENCE_NS = 7 * SECOND_NS
"""How long the health of a running node must give its advice. Until then, the others may yet accept it."""


class Advice:
    """Follows the advice of the nodes. `on_added` gets the ID of each node that a rebuild starts."""

    def __init__(self, cluster: Cluster, on_added: Callable[[int], None]) -> None:
        self.followed: Counter[str] = Counter()
        """How often each remedy was applied."""
        self._cluster, self._on_added = cluster, on_added
        self._refused_since_ns: dict[int, int] = {}
        self._successors: dict[int, int] = {}
        """The old and the new ID of each rebuild in progress."""
        self._history: list[str] = []

    def watch(self) -> None:
        """Look after the nodes from now on."""
        for process in list(self._cluster.processes.values()):
            if advice := self._advice_of(process):
                self._follow(process, advice)
        for old, new in list(self._successors.items())[:1]:
            self._advance_rebuild(old, new)
        self._cluster.world.after(STEP_NS, self.watch)

    def pending(self) -> str | None:
        """Return why the cluster does not yet serve with all its nodes, or None if it does."""
        reasons = [f"the rebuild of node {old} does not finish" for old in self._successors]
        for node, process in self._cluster.processes.items():
            last_words = self._cluster.fatal_errors.get(node, "it is not running")
            is_ready, text = process.host.health() if process.host else (False, last_words)
            if not is_ready and node not in self._cluster.replaced_nodes:
                reasons.append(f"node {node} is not ready: {text}")
        return "; ".join(reasons + self._history) if reasons else None

    def _advice_of(self, process: Process) -> str:
        node, now_ns = process.number, self._cluster.world.now_ns
        if process.host is None:
            return self._cluster.fatal_errors.get(node, "")
        is_ready, text = process.host.health()
        if is_ready or REBUILD not in text:
            self._refused_since_ns.pop(node, None)
            return ""
        return text if now_ns - self._refused_since_ns.setdefault(node, now_ns) > PATIENCE_NS else ""

    def _follow(self, process: Process, advice: str) -> None:
        cluster, node = self._cluster, process.number
        is_gateway = node in cluster.case.settings.gateways
        if (EMPTY_DIRECTORY if is_gateway else REBUILD) not in advice:
            detail = f"the {'gateway' if is_gateway else 'server'} has no advice that suits it: {advice}"
            raise ViolationFound("advice", detail, node)
        if not is_gateway and cluster.leader_of("default") is None:
            return  # `comity rebuild` refuses, and advises to start the others.
        cluster.fatal_errors.pop(node, None)
        self._history.append(f"node {node} said: {advice}")
        self.followed[WIPE_GATEWAY if is_gateway else "rebuild"] += 1
        if is_gateway:
            wipe_gateway(cluster, Fault(at_ms=0, kind=WIPE_GATEWAY, nodes=(node,)))()
            return
        process.crash("rebuild")
        cluster.replaced_nodes.add(node)
        self._successors[node] = self._start_successor()

    def _start_successor(self) -> int:
        cluster = self._cluster
        node = len(cluster.processes) + 1
        cluster.members += (Member(node, f"node{node}:1", f"node{node}:2"),)
        process = cluster.processes[node] = Process(cluster, node)
        process.joining = True
        cluster.network.add(process)
        process.boot()
        self._on_added(node)
        return node

    def _advance_rebuild(self, old: int, new: int) -> None:
        """Request the next change of members, as `comity rebuild` does."""
        leader = self._cluster.leader_of("default")
        if leader is None or leader.host is None:
            return
        members = leader.host.metadata_group.members
        change: Operation
        if old not in members.everyone():
            del self._successors[old]
            return
        if new in members.everyone():
            change = ReplaceMembers(tuple(sorted({*members.voters, new} - {old})))
        else:
            change = AddMember(self._cluster.members[new - 1])
        leader.deliver(leader.generation, leader.host.administer, "default", change, lambda _: None)
