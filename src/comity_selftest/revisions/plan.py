"""Plans the revision part of a seed: faults and migrations, around one outage of the nodes or the fronts."""

from collections.abc import Iterator

from msgspec.structs import replace

from comity.replica import SeededRng
from comity.simulator.faults.injector import random_fault
from comity.simulator.settings import Case, Fault, Revisions, Settings
from comity.units import MILLISECOND_NS

VOTERS = 3
PHASE_MS = 3_000
"""The time with faults before the outage, and again after it."""
OUTAGES_MS = (3_000, 5_000)
FAULT_KINDS = (
    ("crash", "crash-leader", "crash-in-turn", "restart"),
    ("isolate", "isolate-leader", "split", "one-way", "reset-links"),
    ("pause", "scatter-leaders", "slow-disk", "crash-installing"),
    ("jump",),
    ("wrong-clock",),
    ("reshape",),
)
"""A seed uses some of these families."""
CLOCK_FAULTS = ("jump", "wrong-clock")
QUICK_ELECTIONS = {"election_ns": 200 * MILLISECOND_NS, "election_max_ns": 400 * MILLISECOND_NS}
SHORT_LOGS = {"keep_log_bytes": 64, "max_log_bytes": 256}
"""With these options and no backlog, a replica that misses a few entries needs a snapshot."""


def revision_case(seed: int) -> Case:
    """Return the revision part of a seed. In every third, the fronts are down instead of the nodes."""
    stream = SeededRng(seed, "revisions")
    outage_ms, has_gateway, has_short_logs = stream.pick(OUTAGES_MS), stream.chance(0.3), stream.chance(0.7)
    families = stream.shuffled(list(FAULT_KINDS))[: stream.between(2, 4)]
    faults = [*_faults(stream, families, 0), *_faults(stream, families, PHASE_MS + outage_ms)]
    if seed % 3:
        faults.append(Fault(at_ms=PHASE_MS, kind="crash-all", duration_ms=outage_ms))
    if seed % 4 == 1:  # A voter falls far enough behind to need a snapshot of the map.
        has_short_logs = True
        faults.append(Fault(at_ms=300, kind="isolate", nodes=(1 + seed // 4 % VOTERS,), duration_ms=2_000))
    settings = Settings(
        replicas=VOTERS,
        gateways=(VOTERS + 1,) if has_gateway else (),
        latency_us=stream.pick((300, 2_000)),
        loss=stream.pick((0.0, 0.0, 0.01)),
        fast_path=stream.pick((0.0, 1.0)),
        options=QUICK_ELECTIONS | (SHORT_LOGS if has_short_logs else {}),
        bounds={"log_bytes": 8 << 10, "backlog_bytes": 1} if has_short_logs else {},
        thresholds={"StoreLimits.cache_bytes": 3000} if stream.chance(0.5) else {},
        listeners=False,
    )
    return Case(
        seed=seed,
        protocol="raft-keyspace",
        nodes=VOTERS + has_gateway,
        duration_ms=2 * PHASE_MS + outage_ms,
        settings=settings,
        faults=tuple(sorted(faults, key=lambda fault: fault.at_ms)),
        revisions=Revisions(
            fronts=stream.between(1, 3),
            fronts_down_ms=(0, 0) if seed % 3 else (PHASE_MS, PHASE_MS + outage_ms),
            has_small_limits=stream.chance(0.6),
        ),
    )


def _faults(stream: SeededRng, families: list[tuple[str, ...]], from_ms: int) -> Iterator[Fault]:
    """Yield the faults of a phase, which all end with it."""
    at_ms, end_ms = from_ms + stream.below(800), from_ms + PHASE_MS
    while at_ms < end_ms - 300:
        fault = random_fault(stream, stream.pick(stream.pick(families)), VOTERS, at_ms)
        yield replace(fault, duration_ms=min(fault.duration_ms, end_ms - at_ms - 200))
        at_ms += stream.between(200, 1_400)
