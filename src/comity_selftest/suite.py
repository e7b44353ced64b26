"""What the self-tests add to the simulator; see `comity.simulator.extension`."""

from collections.abc import Callable

from comity.simulator.coverage import seeds_in
from comity.simulator.errors import Violation
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.simulation import Simulation
from comity_selftest.causes.watch import Watch
from comity_selftest.leftovers.aftermath import find_leftover
from comity_selftest.mutants import MUTANTS
from comity_selftest.state_checks.replicas import StateChecks
from comity_selftest.state_checks.surroundings import Surroundings
from comity_selftest.table import WORKLOADS

__all__ = ["MUTANTS", "WORKLOADS", "catching_seeds", "watch_cluster", "watch_run"]


def catching_seeds() -> dict[str, tuple[int, str]]:
    """Return the recorded seed and violation of each of `MUTANTS`."""
    return seeds_in("comity_selftest.mutants")


def watch_cluster(cluster: Cluster) -> None:
    """Check the state of the cluster's replicas as they apply entries."""
    checks = StateChecks(
        Surroundings(
            backend=lambda: cluster.backend_link.engine,
            event_count=lambda: cluster.world.event_count,
            damaged_nodes=cluster.damaged_nodes,
            has_wrong_clocks=any(fault.kind in ("jump", "wrong-clock") for fault in cluster.case.faults),
        )
    )
    cluster.replica_watchers.append(checks.watch)


def watch_run(simulation: Simulation) -> Callable[[], Violation | None]:
    """Return the last check of a run that has passed: each symptom needs a cause, and no state is left."""
    watch = Watch(simulation)
    return lambda: watch.verdict() or (find_leftover(simulation) if simulation.recovers else None)
