"""Documented consistency levels are tight: each holds, and a stronger one does not.

For each mode below linearizability, the tests find a history that satisfies the documented level but violates
a stronger one.
"""

import msgspec
import pytest

from comity.checkers import Limits, Outcome, Status, analyse
from comity.checkers.models import MODELS_BY_READ_LEVEL
from comity.replica import SeededRng
from comity.simulator.generate import case_of
from comity.simulator.settings import Case, Fault, Operation
from comity.simulator.sim_profiles import trial_of
from comity.simulator.simulation import Simulation
from comity.simulator.workloads.plan import operations_of

SEEDS = 8
DURATION_MS = 4000
PER_SECOND = 150
LIMITS = Limits(states=100_000)

CASES = [
    ("raft", "sequential", "linearizable"),
    ("gossip", "causal", "sequential"),
    ("quorum-eventual", "eventual", "linearizable"),
    ("primary-backup-async", "eventual", "linearizable"),
]


def _case(kind: str, level: str, seed: int) -> Case:
    """Return a case for this replication mode in which all clients request `level`."""
    case = case_of(seed, protocol=kind, duration_ms=DURATION_MS)
    clients = tuple(msgspec.structs.replace(client, level=level) for client in case.clients)
    operations = operations_of(
        SeededRng(seed, "one level"), clients, DURATION_MS, PER_SECOND, 1, trial_of(kind)
    )
    splits = tuple(Fault(at_ms=at_ms, kind="split", nodes=(1, 2), duration_ms=1000) for at_ms in (700, 2400))
    return msgspec.structs.replace(
        case, clients=clients, operations=operations, faults=case.faults if kind == "raft" else splits
    )


@pytest.mark.parametrize(("kind", "level", "above"), CASES)
def test_mode_satisfies_its_level_and_violates_a_stronger_one(kind: str, level: str, above: str) -> None:
    for seed in range(SEEDS):
        simulation = Simulation(_case(kind, level, seed))
        result = simulation.run()
        assert result.violation is None, (seed, result.violation)
        for (recorded_level, _), recorder in simulation.cluster.recorders_by_level.items():
            history = recorder.history()
            if recorded_level != level or not history.operations:
                continue
            analysis = analyse(history, "register", models=MODELS_BY_READ_LEVEL[level], limits=LIMITS)
            assert Status.VIOLATION not in analysis.models.values()
            if analyse(history, "register", models=(above,), limits=LIMITS).models[above] is Status.VIOLATION:
                return
    pytest.fail(f"{kind} was {above} in all of {SEEDS} seeds: its guarantee of {level} is too weak")


LOSS_ENTRIES = 20
COUNTERS = 6


def _lost(seed: int) -> tuple[int, int]:
    """Partition an asynchronous primary repeatedly; return (acknowledged INCRs lost, view changes)."""
    case = case_of(seed, protocol="primary-backup-async", nodes=3, duration_ms=6000)
    clients = tuple(
        msgspec.structs.replace(client, level="linearizable") for client in case.clients[:COUNTERS]
    )
    operations = tuple(
        Operation(
            at_ms=25 * number, client=number % COUNTERS, kind="incr", key=f"t:counter{number % COUNTERS}"
        )
        for number in range(240)
    )
    faults = tuple(
        Fault(at_ms=at_ms, kind="isolate-leader", nodes=(1,), duration_ms=1700) for at_ms in (900, 3200)
    )
    options = {**case.settings.options, "loss_entries": LOSS_ENTRIES}
    settings = msgspec.structs.replace(case.settings, options=options, replicas=0)
    simulation = Simulation(
        msgspec.structs.replace(
            case, clients=clients, operations=operations, faults=faults, settings=settings
        )
    )
    simulation.run()  # Ignore the result: it checks linearizability, which this mode does not guarantee.
    lost = 0
    for counter in range(COUNTERS):
        key = f"t:counter{counter}"
        done = [operation for operation in simulation.cluster.history().operations if operation.key == key]
        acknowledged = sum(operation.f == "INCR" and operation.outcome is Outcome.OK for operation in done)
        reads = [operation for operation in done if operation.f == "GET" and operation.outcome is Outcome.OK]
        lost += max(0, acknowledged - int(reads[-1].result or 0))
    views = {
        process.host.metadata_group.catalogue.keyspaces["t"].view.epoch
        for process in simulation.cluster.processes.values()
        if process.host is not None
    }
    return lost, max(views) - 1


def test_async_primary_loses_acknowledged_writes_within_its_bound() -> None:
    total = 0
    for seed in range(SEEDS):
        lost, views = _lost(seed)
        total += lost
        # An entry holds at most one INCR per client, because each client waits for its reply.
        assert lost <= LOSS_ENTRIES * COUNTERS * max(1, views), (seed, lost, views)
    assert total > 0, "no write was lost, so the bound was not exercised"
