"""Plans the log part of a seed. Consecutive seeds take the `THEMES` in turn.

A basic case has too little data for a long transfer, and runs Raft with its default options. Here, one more
client stores large values first and keeps adding some, which the final reads check.
"""

from collections.abc import Callable, Iterator

from msgspec.structs import replace

from comity.replica import SeededRng
from comity.simulator.faults import figure_8
from comity.simulator.faults.injector import random_fault
from comity.simulator.faults.write_bursts import plan_write_bursts
from comity.simulator.settings import Case, Client, Delay, Fault, Operation, Settings
from comity.simulator.sim_profiles import RAFT, trial_of
from comity.simulator.workloads.plan import clients_of, operations_of
from comity.units import KIB, MIB, MILLISECOND_NS

LOADED_MS, RETURN_MS, DURATION_MS = 400, 1400, 2600
"""When the first values are stored, when an absent node returns, and when the faults end."""
CLIENTS = 4
QUICK_TIMERS = {
    "heartbeat_ns": 50 * MILLISECOND_NS,
    "election_ns": 150 * MILLISECOND_NS,
    "election_max_ns": 300 * MILLISECOND_NS,
    "snapshot_retry_ns": 100 * MILLISECOND_NS,
}
"""Options that fit several elections and transfers into a short run."""


def log_case(seed: int) -> Case:
    """Return the log part of a seed."""
    stream, trial, theme = SeededRng(seed, "logs"), trial_of(RAFT), list(THEMES)[seed % len(THEMES)]
    clients = clients_of(stream, 3, CLIENTS, trial)
    operations = (*operations_of(stream, clients, DURATION_MS, 40, 1, trial), *_large_writes(stream))
    settings = Settings(
        options={**QUICK_TIMERS, "eager_commit": stream.chance(0.5)},
        fast_path=stream.pick((0.0, 0.9, 1.0)),
        encrypts_wal=stream.chance(0.4),
        listeners=False,
    )
    case = Case(
        seed=seed,
        nodes=3,
        duration_ms=DURATION_MS,
        settings=settings,
        clients=(*clients, Client(number=CLIENTS, node=1)),
        operations=tuple(sorted(operations, key=lambda each: each.at_ms)),
        logs=theme,
    )
    return THEMES[theme](stream, case)


def _large_writes(stream: SeededRng) -> Iterator[Operation]:
    """Yield values around the size of a snapshot chunk. Some look like the unwritten sectors of a disk."""
    for at_ms in (*range(100, 300, 8), *range(LOADED_MS, DURATION_MS, 50)):
        value = str(at_ms) + stream.pick((".", ".", "\0")) * stream.pick((300, 1500, 4500))
        yield Operation(at_ms=at_ms, client=CLIENTS, kind="set", key=f"large{at_ms}", value=value)


def _with_kept_log(case: Case) -> Case:
    """Let replicas catch up from WAL segments, as those of large shards do."""
    thresholds = {
        "node.groups.backlogs.LARGE_SHARD_BYTES": 1,
        "node.storage.segment_cache.MIN_CACHE_BYTES": 16 * KIB,
    }
    settings = replace(case.settings, thresholds=thresholds, bounds={"backlog_bytes": MIB})
    return replace(case, settings=settings)


def _with_late_messages(stream: SeededRng, case: Case, from_ms: int) -> Case:
    """Let some frames arrive, or arrive again, as much as a few terms late."""
    delays = []
    for at_ms in range(from_ms, DURATION_MS - 400, 80):
        node, *peers = stream.shuffled(list(range(1, case.nodes + 1)))
        delay = Delay(
            kind="duplicate" if stream.chance(0.7) else "reorder",
            node=node,
            peers=tuple(sorted(peers)),
            from_ms=at_ms,
            to_ms=at_ms + 60,
            until_ms=at_ms + stream.between(60, 600),
        )
        delays.append(delay)
    return replace(case, delays=tuple(delays))


def _timed_faults(stream: SeededRng, case: Case, kinds: tuple[str, ...], count: int) -> Iterator[Fault]:
    for at_ms in sorted(stream.between(LOADED_MS, DURATION_MS - 200) for _ in range(count)):
        fault = random_fault(stream, stream.pick(kinds), case.nodes, at_ms)
        yield replace(fault, duration_ms=min(fault.duration_ms, 450))


def _disturbed_return(stream: SeededRng, absent: tuple[int, ...], events: tuple[str, ...]) -> Iterator[Fault]:
    """Keep nodes away for a while, and then strike at the steps of their catching up."""
    for node in absent:
        kind = stream.pick(("crash", "isolate"))
        yield Fault(at_ms=LOADED_MS, kind=kind, nodes=(node,), duration_ms=RETURN_MS - LOADED_MS)
    for event in events:
        yield Fault(
            at_ms=RETURN_MS,
            kind=stream.pick(("crash", "isolate", "isolate-leader", "reset-links", "hung-disk", "transfer")),
            nodes=(stream.pick((2, *absent)),),
            duration_ms=stream.pick((20, 150, 450)),
            on=event,
            delay_us=stream.below(stream.pick((500, 100_000))),
            at_event_node=stream.chance(0.5),
        )


def _figure_8(stream: SeededRng, case: Case) -> Case:
    fault = Fault(
        at_ms=LOADED_MS,
        kind=figure_8.FIGURE_8,
        nodes=(1 + stream.below(figure_8.NODES),),
        duration_ms=DURATION_MS - LOADED_MS,
        amount=stream.below(3),
    )
    return replace(_with_kept_log(case), nodes=figure_8.NODES, faults=(fault,))


def _snapshots(stream: SeededRng, case: Case) -> Case:
    nodes, absent = stream.pick(((3, (3,)), (5, (4, 5))))
    faults = list(_disturbed_return(stream, absent, ("snapshot-read", "snapshot-read", "snapshot-install")))
    if stream.chance(0.6):
        faults.append(Fault(at_ms=RETURN_MS, kind="rot-chunks", duration_ms=150, on="snapshot-read"))
    return _with_late_messages(stream, replace(case, nodes=nodes, faults=tuple(faults)), RETURN_MS)


def _slow_install(stream: SeededRng, case: Case) -> Case:
    """Let the installation of a snapshot outlast the leader's log, and perhaps its term."""
    hang_ms = stream.pick((700, 1500))
    faults = (
        Fault(at_ms=50, kind="isolate", nodes=(3,), duration_ms=650),
        Fault(at_ms=700, kind="hung-disk", nodes=(3,), duration_ms=hang_ms, on="snapshot-install"),
        *_timed_faults(stream, case, ("isolate-leader", "crash-leader", "transfer"), stream.below(3)),
    )
    bounds = {"backlog_bytes": stream.pick((32 * KIB, MIB)), "snapshot_chunk_bytes": 8 * KIB}
    settings = replace(case.settings, keeps_segments=stream.chance(0.3), bounds=bounds)
    return replace(case, settings=settings, faults=faults)


def _kept_segments(stream: SeededRng, case: Case) -> Case:
    faults = list(_disturbed_return(stream, (3,), ("backlog-read", "wal-segment")))
    for node in (1, 2):
        kind = stream.pick(("rot-kept", "rot-kept", "restart", "full-disk"))
        faults.append(Fault(at_ms=RETURN_MS - stream.below(200), kind=kind, nodes=(node,), duration_ms=150))
    return replace(_with_kept_log(case), faults=tuple(faults))


def _elections(stream: SeededRng, case: Case) -> Case:
    options = {
        **case.settings.options,
        "pre_vote": stream.chance(0.4),
        "check_quorum": stream.chance(0.5),
        "max_uncommitted_bytes": 4 * KIB,
    }
    kinds = ("isolate-leader", "isolate-leader", "one-way", "transfer", "transfer", "pause", "crash-voters")
    faults = (
        *_timed_faults(stream, case, kinds, 10),
        *_timed_faults(stream, case, ("hung-disk", "slow-disk", "restart"), 3),
        *plan_write_bursts(stream, DURATION_MS),
    )
    case = replace(case, settings=replace(case.settings, options=options), faults=faults)
    return _with_late_messages(stream, case, 0)


def _quiet_groups(stream: SeededRng, case: Case) -> Case:
    """Add a group that falls asleep between its requests, where late messages find it."""
    options = {**case.settings.options, "quiet_ns": 20 * MILLISECOND_NS}
    case = replace(
        case,
        settings=replace(case.settings, options=options, groups=2, lease=stream.chance(0.5)),
        operations=operations_of(stream, case.clients, DURATION_MS, 30, 2, trial_of(RAFT)),
        faults=tuple(_timed_faults(stream, case, ("scatter-leaders", "isolate", "pause", "restart"), 5)),
    )
    return _with_late_messages(stream, case, 0)


def _members(stream: SeededRng, case: Case) -> Case:
    options = {**case.settings.options, "promote_lag": stream.pick((0, 1000))}
    case = replace(case, nodes=4, settings=replace(case.settings, options=options))
    faults = (
        *_timed_faults(stream, case, ("any-change",), 25),
        *_timed_faults(stream, case, ("crash", "isolate", "isolate-leader"), 3),
        *plan_write_bursts(stream, DURATION_MS),
    )
    return replace(case, faults=faults)


def _damaged_wal(stream: SeededRng, case: Case) -> Case:
    """Tear the first writes of segments, and then damage one node's WAL."""
    faults = [
        Fault(at_ms=at_ms, kind="crash", nodes=(1,), duration_ms=10, on="wal-segment", at_event_node=True)
        for at_ms in range(0, RETURN_MS, 150)
    ]
    kind = stream.pick(("rot", "rot-running", "lost-segment", "stale-segment"))
    at_ms = RETURN_MS + 300 + stream.below(300)
    faults.append(Fault(at_ms=at_ms, kind=kind, nodes=(1 + stream.below(case.nodes),), duration_ms=50))
    settings = replace(case.settings, scrub_ms=150, bounds={"segment_bytes": 4 * KIB, "log_bytes": 256 * KIB})
    return replace(case, settings=settings, faults=tuple(faults))


THEMES: dict[str, Callable[[SeededRng, Case], Case]] = {
    "figure-8": _figure_8,
    "snapshots": _snapshots,
    "kept-segments": _kept_segments,
    "slow-install": _slow_install,
    "elections": _elections,
    "quiet-groups": _quiet_groups,
    "members": _members,
    "damaged-wal": _damaged_wal,
}
