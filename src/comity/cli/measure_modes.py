"""The tables of `comity measure` that show measurements next to the declared guarantees."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from rich.table import Table

if TYPE_CHECKING:
    from comity.measure.results import Measurement, ReadWriteStats, RequestStats
    from comity.replica.guarantees import Guarantees


def mode_table(each: Measurement, promise: Guarantees | None) -> Table:
    """Return a table of one replication mode's measurements by region and phase, with its guarantees."""
    from comity.measure.results import MAJORITY, MINORITY

    title = f"{each.kind}: {each.replication}, {each.level}, {each.replicas} replicas"
    if promise is not None:
        title += f" (P{promise.partition}/E{promise.otherwise})"
    table = Table(title=title, title_justify="left", title_style="bold")
    for heading in ("location", "reads", "writes", "available", "stale reads", "guarantee"):
        table.add_column(heading, overflow="fold")
    for region, phases in each.regions.items():
        for phase, pair in phases.items():
            name = {MINORITY: "minority", MAJORITY: "majority"}.get(phase, "no fault")
            table.add_row(f"{region}, {name}", *_stats_columns(pair))
    service = promise.at(each.level) if promise is not None else None
    rows = (
        ("all, no fault", each.steady, _round_trips(each, service)),
        (
            "minority, settled",
            each.minority.settled,
            _format_declared_availability(each, promise, majority=False),
        ),
        (
            "majority, settled",
            each.majority.settled,
            _format_declared_availability(each, promise, majority=True),
        ),
    )
    table.add_section()
    for name, pair, claim in rows:
        table.add_row(name, *_stats_columns(pair), claim)
    table.add_section()
    first = each.majority.first_answer_ms
    table.add_row(
        "majority, failover",
        *(
            "",
            "",
            f"all nodes serve after {first:,.0f} ms" if first >= 0 else "some nodes never serve",
            "",
        ),
        ""
        if promise is None
        else f"failover about {promise.failover_ns / 1e6:,.0f} ms"
        + (" plus metadata group failover" if promise.control_group else ""),
    )
    refusal = each.minority.slowest_refusal_ms
    table.add_row(
        "minority, rejections",
        *("", "", f"within {refusal:,.0f} ms" if refusal >= 0 else "none", ""),
        f"within {each.deadline_ms:,} ms",
    )
    table.add_row(
        "after healing",
        *(
            "",
            f"{each.lost} of {each.acknowledged:,} lost",
            f"converged after {each.converged_ms:,.0f} ms",
            "",
        ),
        ""
        if promise is None
        else ("writes may be lost" if promise.loses else "no acknowledged write is lost"),
    )
    return table


def _stats_columns(pair: ReadWriteStats) -> tuple[str, str, str, str]:
    served = [f"{100 * figures.available:.0f} %" for figures in (pair.reads, pair.writes)]
    stale = f"{pair.reads.stale:.1%}, {pair.reads.age_ms:,.0f} ms, {pair.reads.behind} behind"
    return (
        _latency(pair.reads),
        _latency(pair.writes),
        f"{served[0]} / {served[1]}",
        stale if pair.reads.stale else "none" if pair.reads.available else "–",
    )


def _latency(figures: RequestStats) -> str:
    if figures.median_ms < 0:
        return "–"
    return f"{figures.median_ms:,.1f} / {figures.p99_ms:,.1f} ms ({figures.round_trips:g} RTT)"


def _round_trips(each: Measurement, service: Any) -> str:
    """Format the declared and the measured number of round trips."""
    counted = [
        f"{min(figures):g} to {max(figures):g}" if min(figures) != max(figures) else f"{min(figures):g}"
        for figures in (each.ruler.reads, each.ruler.writes)
    ]
    if service is None:
        return f"counted round trips: reads {counted[0]}, writes {counted[1]}"
    reads, writes = service.read_round_trips, service.write_round_trips
    return (
        f"round trips: reads {reads[0]:g} to {reads[1]:g} (counted {counted[0]}), "
        f"writes {writes[0]:g} to {writes[1]:g} (counted {counted[1]}); "
        f"{'reads may be stale' if service.stale else 'no stale read'}"
    )


def _format_declared_availability(each: Measurement, promise: Guarantees | None, *, majority: bool) -> str:
    """Format the declared availability on the majority side of a partition, or else on the minority side."""
    if promise is None:
        return ""
    claim = promise.on_majority if majority else promise.on_minority
    reads, writes = (claim(each.level, each.replicas, writes=writes) for writes in (False, True))
    return f"reads: {reads}, writes: {writes}"


def mode_comparison_table(measured: Sequence[Measurement], promises: dict[str, Guarantees]) -> Table:
    table = Table(title="all replication modes", title_justify="left", title_style="bold")
    for heading in (
        "keyspace",
        "class",
        "read, median",
        "write, median",
        "minority available: reads / writes",
        "max staleness",
        "lost",
        "convergence",
    ):
        table.add_column(heading)
    for each in measured:
        promise = promises.get(each.kind)
        settled = each.minority.settled
        age = max(each.minority.whole.reads.age_ms, each.majority.whole.reads.age_ms)
        table.add_row(
            each.kind,
            f"P{promise.partition}/E{promise.otherwise}" if promise is not None else "",
            f"{each.steady.reads.median_ms:,.1f} ms",
            f"{each.steady.writes.median_ms:,.1f} ms",
            f"{100 * settled.reads.available:.0f} % / {100 * settled.writes.available:.0f} %",
            f"{age / 1000:,.1f} s" if age else "–",
            str(each.lost),
            f"{each.converged_ms:,.0f} ms",
        )
    return table
