"""A simulation in which an operator sets the cluster up, and waits for it to come to rest."""

from __future__ import annotations

from collections.abc import Sequence

from comity.simulator.errors import ViolationFound
from comity.simulator.load.client import LoadClient
from comity.simulator.load.commands import Request
from comity.simulator.rounds.observer import Observer
from comity.simulator.settings import Case
from comity.simulator.simulation import Simulation
from comity.units import MILLISECOND_NS

POLL_NS = 20 * MILLISECOND_NS


class OperatedSimulation(Simulation):
    """The base of such simulations. All waits share a deadline, and raise `ViolationFound` after it."""

    def __init__(self, case: Case) -> None:
        super().__init__(case)
        self.observer = Observer(self.cluster)
        self._deadline_ns = 0

    def extend_deadline(self) -> None:
        """Allow the waits another `Case.recovery_ms` from now."""
        self._deadline_ns = self.world.now_ns + self.case.recovery_ms * MILLISECOND_NS

    def wait(self, reason: str, duration_ns: int = POLL_NS) -> None:
        """Let some time pass."""
        if self.world.now_ns > self._deadline_ns:
            raise ViolationFound("liveness", f"after {self.case.recovery_ms} ms without a fault, {reason}")
        self.world.run_until(self.world.now_ns + duration_ns)

    def wait_for_rest(self) -> None:
        """Wait until all nodes serve clients, and no replica is behind or has work in progress."""
        while isinstance(reason := self.observer.progress(), str):
            self.wait(reason)

    def join_gateways(self) -> None:
        """Add the case's gateways to the cluster."""
        self.extend_deadline()
        for node in self.case.settings.gateways:
            while node not in self.observer.hosts[0].metadata_group.members.everyone():
                self.nemesis.add_learner(node)
                self.wait(f"gateway {node} has not joined", 5 * POLL_NS)

    def administer(self, requests: Sequence[Request]) -> None:
        """Send an operator's commands until all succeed."""
        errors: list[str] = []
        operator = LoadClient(self.cluster, 1, lambda _, __, error: errors.append(error))
        operator.send(requests)
        while operator.unanswered or errors:
            self.wait(errors[-1] if errors else "the operator has no reply")
            if errors and not operator.unanswered:
                errors.clear()
                operator.send(requests)
        operator.close()
