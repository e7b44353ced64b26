"""What follows a run that has passed: its clients leave, and each retention passes in turn.

Short retentions pass in virtual time. For the long ones, all machines' clocks skip ahead together, as if they
had been suspended. The run's result is complete by then, so its counts and its trace hash stay.
"""

import traceback
from collections.abc import Callable, Sequence
from functools import partial

from comity.simulator.errors import Violation, ViolationFound
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.process import Process
from comity.simulator.runtime.step_limit import step_limit
from comity.simulator.simulation import Simulation
from comity.units import MILLISECOND_NS, SECOND_NS
from comity_selftest.leftovers.kinds import KINDS, REQUEST_S
from comity_selftest.leftovers.stored import host_of

LONG_EVERY_SEEDS = 8
"""One in this many seeds checks the long retentions too."""
PATIENCE_NS = 30 * SECOND_NS
"""The time that nodes get to clean up after a retention has passed. It includes a request's deadline."""
FIRST_STEP_NS, MAX_STEP_NS = 20 * MILLISECOND_NS, SECOND_NS
_SURROUNDINGS = (
    "comity.simulator.runtime.",
    "comity.simulator.faults.",
    "comity_selftest.messages.backend",
    "comity_selftest.attachments.backends",
)
"""The modules whose events continue: those of the machines, the network and the backends."""


def find_leftover(simulation: Simulation) -> Violation | None:
    """Report state that outlives its retention. Nothing is required if a node is down or has lost data."""
    clusters, world = simulation.running_clusters, simulation.world
    if not clusters or not all(map(_is_whole, clusters)):
        return None
    try:
        with step_limit(world, simulation.case):
            if simulation.cluster in clusters:
                simulation.nemesis.heal()  # A workload's last check may have injected a fault.
            _pass_retentions(clusters, simulation.case.seed)
    except ViolationFound as error:
        kind, detail, node = error.kind, error.detail, error.node
    except Exception:  # noqa: BLE001 - a crash of the program is a finding too
        kind, detail, node = "exception", traceback.format_exc(limit=-8), 0
    else:
        return None
    return Violation(kind=kind, detail=detail, time_ms=world.now_ns // MILLISECOND_NS, node=node)


def _pass_retentions(clusters: Sequence[Cluster], seed: int) -> None:
    clusters[0].world.discard_events(_is_of_workload)
    for cluster in clusters:
        cluster.dismiss_clients()
    is_long = seed % LONG_EVERY_SEEDS == LONG_EVERY_SEEDS - 1
    skipped_s = 0
    for retention_s in sorted({kind.retention_s for kind in KINDS}) if is_long else [REQUEST_S]:
        if retention_s > skipped_s:
            for cluster in clusters:
                for process in cluster.processes.values():
                    process.skip_time((retention_s - skipped_s) * SECOND_NS)
        skipped_s = retention_s
        _await_clean_up(clusters, retention_s)


def _is_whole(cluster: Cluster) -> bool:
    return not (cluster.case.liars or cluster.has_forked) and all(
        (process.host is not None and process.volume.is_intact) or number in cluster.replaced_nodes
        for number, process in cluster.processes.items()
    )


def _is_of_workload(action: Callable[..., None]) -> bool:
    while isinstance(action, partial):
        action = action.func
    module = getattr(action, "__module__", None) or ""  # The methods of built-in types have none.
    return module.endswith(".threads") or not module.startswith(_SURROUNDINGS)


def _await_clean_up(clusters: Sequence[Cluster], retention_s: int) -> None:
    world, step_ns = clusters[0].world, FIRST_STEP_NS
    deadline_ns = world.now_ns + PATIENCE_NS
    while True:
        for process in _running(clusters):
            host = host_of(process)
            for connection in list(host.clients.connections):
                process.deliver(process.generation, host.client_input.on_disconnect, connection)
        world.run_until(world.now_ns + step_ns)
        if (found := _first_leftover(clusters, retention_s)) is None:
            return
        if world.now_ns > deadline_ns:
            raise found
        step_ns = min(2 * step_ns, MAX_STEP_NS)


def _running(clusters: Sequence[Cluster]) -> list[Process]:
    return [each for cluster in clusters for each in cluster.processes.values() if each.host is not None]


def _first_leftover(clusters: Sequence[Cluster], retention_s: int) -> ViolationFound | None:
    for kind in (each for each in KINDS if each.retention_s <= retention_s):
        for process in _running(clusters):
            if found := list(kind.find(process)):
                after_s = retention_s + PATIENCE_NS // SECOND_NS
                detail = f"{after_s} s after the last client left, node {process.number} keeps {kind.name}"
                return ViolationFound("leftover", f"{detail}: {found[:3]}", process.number)
    return None
