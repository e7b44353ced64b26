"""Suspended machines and clocks that are wrong by a day: when they happen, and what must hold afterwards."""

from comity.replica import SeededRng
from comity.simulator.errors import ViolationFound
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Case, Fault
from comity.units import DAY_MS, HOUR_MS

KINDS = ("suspend", "wrong-clock")
STEP_NS = 20_000_000
PROBE_KEY, PROBE_TTL_MS = "clock-probe", 200
PROBE_STEPS = 250
"""The number of steps of `STEP_NS` in which the probe key must expire."""


def plan_clock_faults(stream: SeededRng, nodes: int, duration_ms: int) -> tuple[Fault, ...]:
    """Return a seed's clock faults. Each kind occurs in a quarter of the runs that last over a second."""
    return tuple(
        Fault(
            at_ms=500 + stream.below(duration_ms - 1000),
            kind=kind,
            nodes=(1 + stream.below(nodes),),
            duration_ms=stream.pick((600, 1500, 3000)),
            amount=stream.pick((DAY_MS, DAY_MS, -DAY_MS)) if kind == "wrong-clock" else 0,
        )
        for kind in KINDS
        if duration_ms > 1000 and stream.chance(0.25)
    )


def can_be_outvoted(case: Case) -> bool:
    """Return True if a majority of correct clocks can outvote one wrong clock throughout the case.

    That takes at least three nodes, and no member removals, Byzantine nodes or nodes on the previous release.
    """
    shrinks = any(fault.kind in ("remove", "replace") for fault in case.faults)
    return case.nodes >= 3 and not (shrinks or case.settings.earlier or case.liars)


def check_expiry(cluster: Cluster) -> None:
    """Raise `ViolationFound` if a replicated log's time is over an hour ahead, or a new TTL key does not
    expire.

    This writes a probe key and advances the simulation.
    """
    for process in cluster.processes.values():
        for served in process.host.router.replicas.values() if process.host is not None else ():
            if served.clock_lead_ms() > HOUR_MS:
                detail = f"the time of {served.name} is {served.clock_lead_ms()} ms ahead, so no key expires"
                raise ViolationFound("time", detail, process.number)
    written = False
    for _ in range(PROBE_STEPS):
        leader = cluster.leader()
        if leader is not None and leader.host is not None:
            exists = leader.host.default.machine.context.cell(PROBE_KEY.encode()) is not None
            if written and not exists:
                return
            written |= exists
            if not written:
                leader.send_command("SET", PROBE_KEY, "1", "NX", "PX", str(PROBE_TTL_MS))
        cluster.world.run_until(cluster.world.now_ns + STEP_NS)
    if written:
        raise ViolationFound("time", f"a key with a TTL of {PROBE_TTL_MS} ms does not expire")
