"""Short cases for mutants that need a situation that few combined seeds have.

The leaders of three shards are far apart, so they learn a transaction's outcome at different times.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from comity.replica import SeededRng
from comity.simulator.faults.injector import random_fault
from comity.simulator.settings import Action, Backup, Case, Combined

DURATION_MS = 2000
LATENCY_US = 5000
FIRST_POINT_MS = 600
"""By then the backup has its first copy."""


def transactions_at_every_point(case: Case) -> Case:
    """Write across shards without a pause, so that recovery points have transactions in doubt."""
    times_ms = range(FIRST_POINT_MS, FIRST_POINT_MS + 800, 10)
    return _with_actions(case, (_write(at_ms, client=at_ms // 10 % 3) for at_ms in times_ms))


def flushes_in_transactions(case: Case) -> Case:
    """Flush all shards in a transaction, which each has prepared where the logs of its undo end."""
    actions = []
    for at_ms, kind in (FIRST_POINT_MS, "multi"), (FIRST_POINT_MS + 600, "script"):
        actions += [
            _write(at_ms, client=0),
            Action(number=at_ms + 1, client=0, at_ms=at_ms, node=1, kind=kind, command="FLUSHDB"),
        ]
    return _with_actions(case, actions)


def _write(at_ms: int, client: int) -> Action:
    keys = tuple((0, f"k{at_ms}-{each}") for each in range(4))
    return Action(number=at_ms, client=client, at_ms=at_ms, node=1 + client, kind="mset", keys=keys)


def _with_actions(case: Case, actions: Iterable[Action]) -> Case:
    combined = Combined(
        setup=(f"KEYSPACE ALTER default REPLICATION raft SHARDS 3 REPLICAS {case.nodes} NODES any",),
        actions=tuple(actions),
        backup=Backup(delays_us=(100,) * case.nodes, point_ms=200),
    )
    latencies_us = ((LATENCY_US,) * case.nodes,) * case.nodes
    settings = replace(case.settings, latencies_us=latencies_us, fsync_us=(150, 500), loss=0.0, earlier=())
    faults = (random_fault(SeededRng(case.seed, "scenario"), "scatter-leaders", case.nodes, 0),)
    return replace(case, duration_ms=DURATION_MS, settings=settings, faults=faults, combined=combined)
