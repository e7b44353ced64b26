"""A simulated cluster: its node processes and the histories that its clients record."""

from collections.abc import Callable
from typing import Any

from comity.checkers import History, Recorder
from comity.checkers.models import MODELS_BY_READ_LEVEL
from comity.keyspaces.catalogue import GroupSpec
from comity.node.groups.local import Replica
from comity.node.groups.log.replica import LogReplica
from comity.node.host import Host
from comity.replica import Protocol
from comity.simulator.runtime.environment import CLIENT_DELAY_NS, Environment, Protocols
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.runtime.limited_process import LimitedProcess
from comity.simulator.runtime.process import Process
from comity.simulator.settings import Case
from comity.simulator.sim_profiles import NAME


class Cluster(Environment):
    """A simulation environment together with its node processes and client histories."""

    def __init__(
        self, case: Case, protocols: Protocols | None = None, world: EventLoop | None = None
    ) -> None:
        super().__init__(case, protocols, world)
        self.replica_watchers: list[Callable[[int, Replica], None]] = []
        """Like `watchers`, for the replicas of all groups."""
        process_type = Process if case.settings.hardware is None else LimitedProcess
        self.processes = {number: process_type(self, number) for number in range(1, case.nodes + 1)}
        for process in self.processes.values():
            self.network.add(process)
        self.recorder = Recorder()
        """The history of the linearizable clients."""
        self.transaction_recorder = Recorder()
        """The history of list-append transactions across keyspaces."""
        self.recorders_by_level = {(level, ""): Recorder() for level in MODELS_BY_READ_LEVEL}
        """Histories by (level, keyspace), with "" for the default keyspace. No order is guaranteed across
        keyspaces.
        """
        self.increment_counts: dict[str, list[int]] = {}
        """Counter key -> [acknowledged INCRs, INCRs with an unknown outcome]."""
        self._next_process = 0
        """The last history process ID allocated; unrelated to `processes`."""

    def watch_replica(self, node: int, group: Replica) -> None:
        super().watch_replica(node, group)
        for watcher in self.replica_watchers:
            watcher(node, group)

    def leader(self) -> Process | None:
        """Return the unpaused leader of the keyspace under test, or else of the metadata group, or None.

        If several nodes claim to lead, the one with the highest term is chosen.
        """
        return (None if self.trial.chartered else self.leader_of(NAME)) or self.leader_of("default")

    def leader_of(self, name: str) -> Process | None:
        """Return the leader as `leader` chooses it, for the keyspace under test or for "default"."""
        found: Process | None = None
        best = -1
        for process in self.processes.values():
            if process.host is None or process.paused:
                continue
            for group in process.host.router.replicas.values():
                wanted = group.name.partition(":")[0] == name if name == NAME else not group.number
                if not isinstance(group, LogReplica) or not wanted:
                    continue
                core: Any = group.core
                if core.leader == process.number and getattr(core, "term", 0) > best:
                    found, best = process, getattr(core, "term", 0)
        return found

    def serves(self, name: str) -> bool:
        """Return True if every node is running and serves a keyspace."""
        for process in self.processes.values():
            if process.host is None or not process.host.metadata_group.catalogue.has_keyspace(name):
                return False
            group = process.host.router.tables[0].owners.get(name.encode())
            if group is None or group.closed_reason:
                return False
        return True

    def may_lose(self, number: int) -> bool:
        """Return True if node `number` can fail permanently within the keyspace's fault tolerance."""
        lost = {
            process.number
            for process in self.processes.values()
            if process.permanently_failed or process.disk.damaged or process.number == number
        }
        if self.changed_groups or any(process.repair.is_due for process in self.processes.values()):
            return False  # The repair may need this node.
        holders = self.case.settings.replicas or self.case.nodes
        few = self.trial.spares and len(lost) <= (holders - 1) // 2
        return few and not self._removes_members() and self._survives(number, lost)

    def has_intact_disk(self, number: int) -> bool:
        return self.processes[number].volume.is_intact

    def _survives(self, number: int, lost: set[int]) -> bool:
        """Return True if every group under test survives losing node `number`, given all nodes in `lost`."""
        hosts = [process.host for process in self.processes.values() if process.host is not None]
        if not hosts:
            return True
        newest = max(hosts, key=lambda host: host.metadata_group.catalogue.version)
        groups = [
            group for group in newest.metadata_group.catalogue.keyspaces.values() if group.keyspace == NAME
        ]
        return all(self._survives_in(newest, group, number, lost) for group in groups)

    def _survives_in(self, newest: Host, found: GroupSpec, number: int, lost: set[int]) -> bool:
        """Return True if group `found` survives losing node `number`. `newest` has the latest catalogue."""
        hosts = [process.host for process in self.processes.values() if process.host is not None]
        if number not in found.view.nodes:
            return True
        protocol = newest.protocols[found.replication]
        left = [node for node in found.view.nodes if node not in lost]
        if isinstance(protocol, Protocol) and protocol.views:
            # The controller may drop suspected replicas from the view at any time. So one replica must be
            # reachable, and the controller must consider it alive.
            controllers = [host.reconciler.controller for host in hosts if host.metadata_group.is_leader]
            known = [node for node in left if all(controller.is_alive(node) for controller in controllers)]
            return any(self._is_reachable(node) for node in known)
        return 2 * len(left) > len(found.view.nodes)

    def _is_reachable(self, number: int) -> bool:
        """Return True if a node is running, is not paused, and has uncut links to and from at least half of
        the others.
        """
        process = self.processes[number]
        links = self.network.links
        joined = [
            other
            for other in self.processes
            if other != number and not links[number, other].cuts and not links[other, number].cuts
        ]
        return process.host is not None and not process.paused and 2 * len(joined) >= len(self.processes) - 1

    def _removes_members(self) -> bool:
        """Return True if the case has a fault that removes members."""
        return any(fault.kind in ("remove", "replace", "any-change") for fault in self.case.faults)

    # -- clients

    def new_history_process(self) -> int:
        """Allocate a new process ID in the sense of a Jepsen history, where a process has one operation at a
        time.

        Clients pipeline, so most operations get their own.
        """
        self._next_process += 1
        return self._next_process

    def send_bytes(self, process: Process, generation: int, connection: int, data: bytes) -> None:
        """Deliver bytes from a client to its node after a fixed delay, which preserves their order."""
        self.world.after(CLIENT_DELAY_NS, self._deliver_client_bytes, process, generation, connection, data)

    def _deliver_client_bytes(self, process: Process, generation: int, connection: int, data: bytes) -> None:
        if process.host is not None:
            process.client_bytes_arrived(generation, connection, data)

    def recorder_for(self, level: str, key: str) -> Recorder:
        """Return the recorder for operations on `key` at a consistency level below linearizable."""
        name, colon, _ = key.partition(":")
        # After resharding any two keys may be in different groups, so each key gets its own history.
        if self.reshapes:
            name, colon = key, "it may be in a shard of its own"
        return self.recorders_by_level.setdefault((level, name if colon else ""), Recorder())

    @property
    def reshapes(self) -> bool:
        """Whether the case reshards the keyspace under test or changes its replication mode."""
        return any(fault.kind == "reshape" for fault in self.case.faults)

    def history(self) -> History:
        """Return the history of the linearizable clients."""
        return self.recorder.history()
