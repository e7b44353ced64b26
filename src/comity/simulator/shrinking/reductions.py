"""Reductions: generators of smaller or simpler candidate cases, most aggressive first, for
`shrinker` to try.
"""

import math
import re
from collections.abc import Iterator, Sequence
from itertools import combinations, islice, pairwise, product
from typing import Any

from msgspec.structs import replace

from comity.simulator.diagrams.recording import record
from comity.simulator.settings import Case, Client, Delay, Fault, Settings
from comity.simulator.simulation import Result, Simulation

MAX_INDIVIDUAL_ITEMS = 16
"""Limits the costlier reductions: most that try items one by one or in pairs skip a case with more items than
this.
"""
SLACK_MS = 5
"""The margin that a cut in time leaves after a violation or an operation."""
CUT_UNIT_MS = 300
"""Time is cut in multiples of this, so that periodic timers keep their phase."""
MILDEST_SETTINGS = Settings(torn=False, drift_ppm=0, job_late=0.0)
"""The settings that disturb a run least."""
SETTING_GROUPS = (
    ("earlier",),
    ("scrub_ms",),
    ("encrypts_wal", "keeps_segments"),
    ("lease", "groups", "remembered", "misdirect", "torn", "drift_ppm", "job_late"),
    ("loss", "duplicate", "reorder", "jitter_us"),
    ("options", "bounds"),
    ("fsync_us", "latency_us"),
)
"""Groups of settings that are reset to `MILDEST_SETTINGS` together, and then one by one."""
SIMPLER_FAULTS = {
    **dict.fromkeys(("crash-in-turn", "crash-all", "restart", "rot", "upgrade", "downgrade"), "crash"),
    "flap": "isolate",
}
"""Fault kind -> a simpler kind to try in its place."""
TRIGGERED_FAULTS = {
    "crash at a delicate moment": ("crash-voters", "crash-young-leaders"),
    "crash in turn": ("crash-in-turn",),
}
"""Crash event -> the fault kinds that trigger it at a time of their own choosing."""
INTERNAL_VIOLATIONS = ("invariant", "state-machine-safety", "election-safety", "digest")
"""Violation kinds that are found in the nodes' state, not in what clients see."""
SELF_TARGETING_FAULTS = (
    "crash-leader",
    "crash-all",
    "crash-voters",
    "crash-young-leaders",
    "isolate-leader",
    "reshape",
)
"""Fault kinds that choose their own target nodes."""


def with_recorded_timing(ran: Simulation) -> Case:
    """Return a finished run's case with its timing made explicit.

    Random timing becomes `Delay` values, and each operation gets the time and node at which it was sent.
    """
    case, timing = ran.case, ran.cluster.network.timing
    if timing is None:
        return case
    operations = [
        replace(operation, at_ms=(time_ns - timing.began_ns) / 1e6, node=0 if plan.doubts else node)
        for plan in case.clients
        for operation, time_ns, node in ran.clients[plan.number].started_operations
    ]
    return replace(
        case,
        settings=replace(case.settings, steady=True),
        operations=tuple(sorted(operations, key=lambda operation: operation.at_ms)),
        delays=tuple(timing.matched_delays if timing.steady else timing.recorded_delays),
    )


def explicit_crashes(case: Case, ran: Simulation) -> Iterator[Case]:
    """Replace the `TRIGGERED_FAULTS` by the crashes that they caused, which can then be removed
    individually.
    """
    events = [((time_ns - ran.began_ns) / 1e6, node, what) for time_ns, node, what in ran.cluster.events]
    for event, kinds in TRIGGERED_FAULTS.items():
        faults = [fault for fault in case.faults if fault.kind not in kinds]
        if len(faults) == len(case.faults):
            continue
        for place, (at_ms, node, what) in enumerate(events):
            if what == event:
                back_ms = next(
                    (each[0] for each in events[place:] if each[1:] == (node, "boot")),
                    at_ms + case.duration_ms,
                )
                faults.append(
                    Fault(at_ms=at_ms, kind="crash", nodes=(node,), duration_ms=round(back_ms - at_ms))
                )
        yield replace(case, faults=tuple(sorted(faults, key=lambda fault: fault.at_ms)))


def explicit_event_faults(case: Case, ran: Simulation) -> Iterator[Case]:
    """Give the faults that waited for an event the time and the nodes at which they struck."""
    if any(fault.on for fault in case.faults):
        faults = [fault for fault in case.faults if not fault.on] + [
            replace(fault, at_ms=(time_ns - ran.began_ns) / 1e6, on="", delay_us=0, at_event_node=False)
            for time_ns, fault in ran.nemesis.triggered
        ]
        yield replace(case, faults=tuple(sorted(faults, key=lambda fault: fault.at_ms)))


def _violation_span_ms(result: Result) -> tuple[float, float]:
    """Return the start and end of the violation, in milliseconds since the workload started."""
    assert result.violation is not None
    guilt, found_ms = result.violation.guilt, result.violation.time_ms
    start_ms, end_ms = (guilt.from_ns / 1e6, guilt.to_ns / 1e6) if guilt else (found_ms, found_ms)
    return start_ms - result.began_ms, end_ms - result.began_ms


def fails_before_recovery(case: Case, result: Result) -> bool:
    """Return True if the violation occurs before the fault phase ends."""
    return _violation_span_ms(result)[1] + 1 < case.duration_ms


def _with_item_changed(case: Case, name: str, position: int, **changes: Any) -> Case:
    """Return `case` with `changes` made to item `position` of its field `name`."""
    items = list(getattr(case, name))
    items[position] = replace(items[position], **changes)
    return replace(case, **{name: tuple(items)})


# -- time


def earlier_end(case: Case, result: Result) -> Iterator[Case]:
    """End the fault phase right after the violation, or try earlier ends if it shows only in recovery."""
    ends = [int(_violation_span_ms(result)[1]) + SLACK_MS]
    if ends[0] > case.duration_ms + SLACK_MS:
        last_ms = max([*(each.at_ms for each in case.operations), *(each.at_ms for each in case.faults), 0])
        ends = sorted([int(last_ms) + 50, case.duration_ms // 2, case.duration_ms * 3 // 4])
    for end_ms in ends:
        if 0 < end_ms < case.duration_ms - SLACK_MS:
            yield replace(
                case,
                duration_ms=end_ms,
                faults=tuple(each for each in case.faults if each.at_ms <= end_ms),
                operations=tuple(each for each in case.operations if each.at_ms <= end_ms),
                delays=tuple(each for each in case.delays if each.from_ms <= end_ms),
            )


def later_start(case: Case, result: Result) -> Iterator[Case]:
    """Cut the start of the run, up to shortly before the violation."""
    start_ms = min(int(_violation_span_ms(result)[0]), case.duration_ms)
    for before_ms in (30, 400, 1200, 3000):
        if (cut_ms := (start_ms - before_ms) // CUT_UNIT_MS * CUT_UNIT_MS) > 0:
            yield _cut_interval(case, 0, cut_ms)


def shorter_waits(case: Case, result: Result) -> Iterator[Case]:
    """Cut idle stretches in which no fault or operation starts."""
    moments = {
        0,
        *(int(fault.at_ms) for fault in case.faults),
        *(int(each.at_ms) for each in case.operations),
    }
    for start_ms, end_ms in pairwise(sorted(moments)) if len(moments) <= MAX_INDIVIDUAL_ITEMS else ():
        beats = (end_ms - start_ms - 40) // CUT_UNIT_MS
        for count in (beats, beats // 2):
            if count > 0:
                yield _cut_interval(case, end_ms - 20 - count * CUT_UNIT_MS, end_ms - 20)


def closer_operations(case: Case, result: Result) -> Iterator[Case]:
    """Move consecutive operations closer together, so that fewer retransmissions need explicit delays."""
    for one, other in pairwise(case.operations) if len(case.operations) <= MAX_INDIVIDUAL_ITEMS else ():
        if (start_ms := int(one.at_ms) + SLACK_MS) < (end_ms := int(other.at_ms)):
            yield _cut_interval(case, start_ms, end_ms)


def _cut_interval(case: Case, start_ms: int, end_ms: int) -> Case:
    """Remove a time interval and the events wholly inside it, and shift later events back."""

    def moved(time_ms: Any) -> Any:
        """Return where a time lies after the cut. Times inside the interval move to its start."""
        return time_ms if time_ms < start_ms else max(start_ms, round(time_ms - end_ms + start_ms, 6))

    def stays(from_ms: float, to_ms: float) -> bool:
        """Return True unless the span lies wholly inside the interval."""
        return from_ms < start_ms or to_ms >= end_ms

    def shortened(fault: Fault) -> int:
        """Return a fault's duration after the cut. That of a fault on an event has no fixed place."""
        left_ms: float = moved(fault.at_ms + fault.duration_ms) - moved(fault.at_ms)
        return fault.duration_ms if fault.on else round(left_ms)

    return replace(
        case,
        duration_ms=moved(case.duration_ms),
        faults=tuple(
            replace(each, at_ms=moved(each.at_ms), duration_ms=shortened(each))
            for each in case.faults
            if each.on or stays(each.at_ms, each.at_ms + each.duration_ms)
        ),
        operations=tuple(
            replace(each, at_ms=moved(each.at_ms))
            for each in case.operations
            if stays(each.at_ms, each.at_ms)
        ),
        delays=tuple(
            replace(each, from_ms=moved(each.from_ms), to_ms=moved(each.to_ms), until_ms=moved(each.until_ms))
            for each in case.delays
            if stays(each.from_ms, each.to_ms)
        ),
    )


def rounder_times(case: Case, result: Result) -> Iterator[Case]:
    """Round times to whole milliseconds, or to tenths or hundredths."""
    yield replace(case, faults=tuple(replace(each, at_ms=round(each.at_ms)) for each in case.faults))
    for parts in (1, 10, 100):
        operations = (replace(each, at_ms=round(each.at_ms * parts) / parts) for each in case.operations)
        yield replace(case, operations=tuple(operations))
        delays = (
            replace(
                each,
                from_ms=math.floor(round(each.from_ms * parts, 6)) / parts,
                to_ms=math.ceil(round(each.to_ms * parts, 6)) / parts,
                until_ms=math.ceil(round(each.until_ms * parts, 6)) / parts,
            )
            for each in case.delays
        )
        yield replace(case, delays=tuple(delays))


# -- delays


def no_delays(case: Case, result: Result) -> Iterator[Case]:
    """Remove all delays, which most bugs do not need."""
    yield replace(case, delays=())


def fewer_delays(case: Case, result: Result) -> Iterator[Case]:
    """Keep only the delays near the violation, or remove all delays of one kind or of a few minor kinds
    together.
    """
    start_ms, end_ms = _violation_span_ms(result)
    near = (
        each for each in case.delays if each.from_ms <= end_ms and max(each.to_ms, each.until_ms) >= start_ms
    )
    yield replace(case, delays=tuple(near))
    for kinds in (("job", "dial", "time-out", "duplicate"), ("turn",), ("sync",), ("delay",), ("loss",)):
        yield replace(case, delays=tuple(each for each in case.delays if each.kind not in kinds))


def narrowed_to_message(case: Case, delay: Delay, names: Sequence[str]) -> Iterator[Case]:
    """Restrict `delay` to one of the message types that it affected.

    The first candidates also start its window earlier, so that no other delay is needed just to make the
    message leave within it.
    """
    for early_ms in (50, 3, 0):
        for name in dict.fromkeys(reversed(names)):
            from_ms = max(0.0, round(delay.from_ms - early_ms, 6))
            yield _with_item_changed(case, "delays", case.delays.index(delay), message=name, from_ms=from_ms)


def merged_delays(case: Case, result: Result) -> Iterator[Case]:
    """Merge two similar delays of one node into one."""
    for one, other in combinations(case.delays, 2) if len(case.delays) <= MAX_INDIVIDUAL_ITEMS else ():
        alike = one.kind == other.kind or {one.kind, other.kind} <= {"delay", "reorder", "loss"}
        for kind in dict.fromkeys((one.kind, other.kind)) if alike and one.node == other.node else ():
            both = Delay(
                kind=kind,
                node=one.node,
                peers=tuple(sorted({*one.peers, *other.peers})),
                message=one.message if one.message == other.message else "",
                from_ms=min(one.from_ms, other.from_ms),
                to_ms=max(one.to_ms, other.to_ms),
                until_ms=0 if kind == "loss" else max(one.until_ms, other.until_ms),
            )
            yield replace(case, delays=(both, *(each for each in case.delays if each not in (one, other))))


def loss_for_faults(case: Case, result: Result) -> Iterator[Case]:
    """Replace all faults by the loss of one message type to all peers, or to all but one.

    Several crashes and partitions often have no other relevant effect.
    """
    if len(case.faults) < 2 or not 3 < len(case.faults) + len(case.delays) <= MAX_INDIVIDUAL_ITEMS:
        return
    asked = {each.node for each in case.operations if each.kind not in ("get", "look")}
    sent = dict.fromkeys(
        (frame.source, name)
        for frame in record(case).frames
        if frame.source in asked
        for name in re.findall(r"\w+", frame.words)
    )
    nodes = range(1, case.nodes + 1)
    for (node, name), spared in islice(product(sent, nodes), 4 * MAX_INDIVIDUAL_ITEMS):
        peers = tuple(peer for peer in nodes if peer not in (node, spared))
        loss = Delay(kind="loss", node=node, peers=peers, message=name, from_ms=0, to_ms=case.duration_ms)
        yield replace(case, faults=(), delays=(loss, *case.delays))


def lateral_changes(case: Case, result: Result) -> Iterator[Case]:
    """Yield variants that are no smaller but may make a fault or delay redundant.

    They widen a delay in time or to all peers, lengthen a fault, or move an operation to another node or
    time.
    """
    nodes, end_ms = range(1, case.nodes + 1), case.duration_ms
    for position, delay in enumerate(case.delays):
        until_ms = delay.until_ms and max(delay.until_ms, end_ms)
        yield _with_item_changed(case, "delays", position, to_ms=max(delay.to_ms, end_ms), until_ms=until_ms)
        yield _with_item_changed(case, "delays", position, from_ms=0)
        peers = tuple(node for node in nodes if node != delay.node and delay.peers)
        yield _with_item_changed(case, "delays", position, peers=peers)
    for position, fault in enumerate(case.faults):
        yield _with_item_changed(
            case, "faults", position, duration_ms=max(fault.duration_ms, end_ms - int(fault.at_ms))
        )
    for position, operation in enumerate(case.operations):
        for node in nodes:
            yield _with_item_changed(case, "operations", position, node=node)
        later = [each.until_ms for each in case.delays if operation.at_ms < each.until_ms < end_ms]
        yield _with_item_changed(case, "operations", position, at_ms=min(later, default=operation.at_ms))
        before = [each.at_ms + SLACK_MS for each in case.operations[:position][-1:]]
        yield _with_item_changed(case, "operations", position, at_ms=min([operation.at_ms, *before]))


# -- nodes, faults and operations


def no_listeners(case: Case, result: Result) -> Iterator[Case]:
    """Remove the background clients that check caching and Pub/Sub. This is tried early, or their writes
    could stand in for removed operations.
    """
    yield replace(case, settings=replace(case.settings, listeners=False, waiting_clients=False))


def only_failing_key(case: Case, result: Result) -> Iterator[Case]:
    """Keep only the operations on the key that shows the violation."""
    if result.violation is not None and (guilt := result.violation.guilt) is not None:
        yield replace(case, operations=tuple(each for each in case.operations if each.key == guilt.key))


def fewer_nodes(case: Case, result: Result) -> Iterator[Case]:
    """Reduce the cluster to a smaller odd size, preferring the nodes with the most operations.

    Cases with Byzantine nodes, gateways or a topology keep their size.
    """
    if case.liars or case.settings.gateways or case.settings.latencies_us:
        return
    asked = [operation.node for operation in case.operations]
    nodes = sorted(range(1, case.nodes + 1), key=lambda node: -asked.count(node))
    for count in range(case.settings.replicas | 1, case.nodes, 2):
        for kept in islice(combinations(nodes, count), 10 if count > 1 else 1):
            yield _restricted_to_nodes(case, sorted(kept))


def _restricted_to_nodes(case: Case, kept: Sequence[int]) -> Case:
    numbers = {node: number for number, node in enumerate((0, *kept))}

    def left(nodes: Sequence[int]) -> tuple[int, ...]:
        """Return the new IDs of those of `nodes` that are kept."""
        return tuple(numbers[node] for node in nodes if node in numbers)

    def instead(node: int) -> int:
        """Return a node's new ID, or that of a substitute if it is not kept."""
        return numbers.get(node, (node - 1) % len(kept) + 1)

    return replace(
        case,
        nodes=len(kept),
        settings=replace(case.settings, earlier=left(case.settings.earlier)),
        clients=tuple(replace(each, node=instead(each.node)) for each in case.clients),
        operations=tuple(replace(each, node=instead(each.node)) for each in case.operations),
        faults=tuple(
            replace(each, nodes=left(each.nodes) or (1,))
            for each in case.faults
            if each.kind in SELF_TARGETING_FAULTS
            or len(left(each.nodes)) >= (1 if each.kind == "split" else len(each.nodes))
        ),
        delays=tuple(
            replace(each, node=numbers[each.node], peers=left(each.peers))
            for each in case.delays
            if each.node in numbers and (left(each.peers) or not each.peers)
        ),
    )


def milder_settings(case: Case, result: Result) -> Iterator[Case]:
    """Reset the settings in `SETTING_GROUPS` to their mildest values."""
    for together in SETTING_GROUPS:
        for names in (together, *((name,) for name in together)):
            mild = {name: getattr(MILDEST_SETTINGS, name) for name in names}
            yield replace(case, settings=replace(case.settings, **mild))


def without_one_fault_or_delay(case: Case, result: Result) -> Iterator[Case]:
    """Remove one fault or one delay."""
    for fault in case.faults:
        yield replace(case, faults=tuple(each for each in case.faults if each is not fault))
    for delay in case.delays:
        yield replace(case, delays=tuple(each for each in case.delays if each is not delay))


def merged_faults(case: Case, result: Result) -> Iterator[Case]:
    """Merge two faults of the same kind and nodes into one longer fault."""
    for one, other in combinations([each for each in case.faults if not each.on], 2):
        if (one.kind, one.nodes) == (other.kind, other.nodes) and one.at_ms < other.at_ms:
            both = replace(one, duration_ms=round(other.at_ms + other.duration_ms - one.at_ms))
            yield replace(
                case, faults=tuple(both if each is one else each for each in case.faults if each is not other)
            )


def gentler_faults(case: Case, result: Result) -> Iterator[Case]:
    """Replace a fault by a simpler kind, or shorten it."""
    for position, fault in enumerate(case.faults):
        yield _with_item_changed(case, "faults", position, kind=SIMPLER_FAULTS.get(fault.kind, fault.kind))
        for duration_ms in (10, 100, 500):
            yield _with_item_changed(
                case, "faults", position, duration_ms=min(duration_ms, fault.duration_ms)
            )


def simpler_clients(case: Case, result: Result) -> Iterator[Case]:
    """Remove idle clients, RESP3, pipelining and long values, and replace other commands by GET and SET."""
    asking = {operation.client for operation in case.operations}
    clients: list[Client] = [each for each in case.clients if each.number in asking]
    yield replace(case, clients=tuple(clients))
    yield replace(case, clients=tuple(replace(each, protocol=2) for each in clients))
    operations = case.operations
    yield replace(case, operations=tuple(replace(each, pipelined=False) for each in operations))
    yield replace(case, operations=tuple(replace(each, value=each.value.rstrip(".")) for each in operations))
    for kind, plainer in (("behind", "get"), ("cas", "set"), ("getset", "set")):
        yield replace(
            case,
            operations=tuple(
                replace(each, kind=plainer) if each.kind == kind else each for each in operations
            ),
        )
    # Only for internal violations: the client-side checks assume that each key gets its usual commands.
    plain = (
        len(operations) <= MAX_INDIVIDUAL_ITEMS
        and result.violation is not None
        and result.violation.kind in INTERNAL_VIOLATIONS
    )
    for position, operation in enumerate(operations if plain else ()):
        for kind in ("set", "get") if operation.kind not in ("get", "set", "put", "look") else ():
            yield _with_item_changed(case, "operations", position, kind=kind, value=f"v{position}", amount=0)
