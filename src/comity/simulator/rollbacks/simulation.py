"""Rolls disks back while producers write through their nodes, and compares the replies with the data."""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from comity.simulator.errors import Violation
from comity.simulator.harness.operator import Operator
from comity.simulator.harness.pushes import CREATE_KEYSPACE, PUSHES, Push, check_pushes, send_push
from comity.simulator.harness.request_client import RequestClient
from comity.simulator.rollbacks.plan import CLUSTER, LONE_NODE, VOTER
from comity.simulator.runtime.volume import ROLLBACK
from comity.simulator.settings import Case, Fault
from comity.simulator.simulation import Result, Simulation
from comity.units import MILLISECOND_NS

PAUSE_NS, RETRY_NS = 120 * MILLISECOND_NS, 15 * MILLISECOND_NS
"""How long a producer waits after a success, and after a failure."""


class RollbackSimulation(Simulation):
    """Runs a case that has a `rollback`. Each victim has one producer for each of `PUSHES`."""

    def __init__(self, case: Case) -> None:
        super().__init__(case)
        self.cluster.entropy = b"%d" % case.seed  # As on a server, a start from a copy draws other numbers.
        self._operator = Operator(self)
        self._victims = next((each.nodes for each in case.faults if each.kind == ROLLBACK), (1,))
        self._sent = 0
        self._pushes: dict[int, Push] = {}
        """The outcomes, by the number of the job."""
        self._last_lost = 0
        """The last job that may be lost, because all its copies were rolled back."""
        self._unconfirmed: set[tuple[int, str]] = set()
        """The producers that have had no success since the faults ended."""

    def _start(self) -> None:
        operator = self._operator
        for process in self.cluster.processes.values():
            process.boot()
        operator.join_gateways()
        operator.wait_for_rest()
        operator.administer([CREATE_KEYSPACE])
        operator.wait_for_rest()
        self.began_ns = self.world.now_ns
        for node in self._victims:
            for text in PUSHES:
                self._unconfirmed.add((node, text))
                self._produce(RequestClient(self.cluster, node, lambda *_: None), text)
        for fault in self.case.faults:
            self.world.at(self.began_ns + round(fault.at_ms * MILLISECOND_NS), self._inject, fault)
        self.world.run_until(self.began_ns + self.case.duration_ms * MILLISECOND_NS)

    def _inject(self, fault: Fault) -> None:
        self.nemesis.inject(fault)
        if fault.kind == ROLLBACK and self.case.rollback in (CLUSTER, LONE_NODE):
            self._last_lost = self._sent
            self.cluster.oracle.committed.clear()
            self.cluster.oracle.leaders.clear()

    def _produce(self, client: RequestClient, text: str) -> None:
        if not client.node_is_listening:
            client.close()
            self.world.after(RETRY_NS, self._produce, client, text)
            return
        self._sent += 1
        number, is_final = self._sent, self.cluster.healed

        def done(push: Push) -> None:
            self._pushes[number] = push
            if push.outcome == "ok" and is_final:
                self._unconfirmed.discard((client.node, text))
            elif not self._is_refused(client.node):
                self.world.after(PAUSE_NS if push.outcome == "ok" else RETRY_NS, self._produce, client, text)

        send_push(client, text, f"job-{number}", done)

    def _is_refused(self, node: int) -> bool:
        """Return whether the node is the only rolled-back voter, and another has noticed that."""
        hosts = self._operator.observer.hosts
        return self.case.rollback == VOTER and any(node in each.peers.seen_without_data_ns for each in hosts)

    def _idle_producer(self) -> str | None:
        for node, text in sorted(self._unconfirmed):
            if not self._is_refused(node):
                last = [push for push in self._pushes.values() if push.keys == PUSHES[text]][-1:]
                return f"node {node} is not refused, but does not execute {text}: {last}"
        return None

    def _recover(self) -> None:
        self.nemesis.heal()
        self._operator.wait_while(self._idle_producer)
        kept = [push for number, push in self._pushes.items() if number > self._last_lost]
        reader = min(set(self.cluster.processes).difference(self._victims), default=1)
        check_pushes(self._operator, kept, self._victims[0], reader)

    def _result(self, violation: Violation | None, unknown: int) -> Result:
        outcomes = Counter(push.outcome for push in self._pushes.values())
        return replace(super()._result(violation, unknown), operations=dict(outcomes))
