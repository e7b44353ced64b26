"""SVG charts of PACELC trade-offs, failover times and load balancers."""

import math
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from comity.drawing.svg import Markup, circle, document, path, rect, text
from comity.measure.balancers import BalancerResult
from comity.measure.failover import MACHINE, PROCESS, FailoverSummary
from comity.measure.keyspaces import STEADY
from comity.measure.results import Measurement, Side
from comity.replica.guarantees import Guarantees

READ_COLOUR, WRITE_COLOUR, GAP_COLOURS = "#1971c2", "#e8590c", {PROCESS: "#74b816", MACHINE: "#ae3ec9"}
NAME_X, LEFT, TOP, ROW = 24, 236, 132, 58
"""Layout in pixels: the x of the row names, the left and top edges of the plot, and the height of a row."""
SCENARIO_COLOURS = ("#74b816", "#e8590c", "#f59f00", "#ae3ec9")
REMAPPED_COLUMN_X = 860
STALE_COLOURS = {"minority": "#c2255c", "majority": "#845ef7"}


class Axis(msgspec.Struct, frozen=True, kw_only=True):
    """A horizontal axis from `low` to `high`: linear if `low` is 0, otherwise logarithmic."""

    x: float
    width: float
    low: float
    high: float
    ticks: tuple[float, ...]
    unit: str

    def at(self, value: float) -> float:
        """Return the x coordinate of `value`, clamped to the axis."""
        value = min(max(value, self.low), self.high)
        if not self.low:
            return self.x + self.width * value / self.high
        return self.x + self.width * math.log(value / self.low) / math.log(self.high / self.low)

    def draw(self, top: float, bottom: float) -> Iterable[Markup]:
        """Yield the grid lines, tick labels and unit."""
        for tick in self.ticks:
            x = self.at(tick)
            yield path(f"M{x:.1f} {top:.0f}V{bottom:.0f}", stroke="#f1f3f5")
            yield text(x, bottom + 16, f"{tick:g}", "small", "middle")
        yield text(self.x + self.width / 2, bottom + 34, self.unit, "small", "middle")


def pacelc(measured: Sequence[Measurement], promises: Mapping[str, Guarantees], source: str = "") -> str:
    """Draw the PACELC trade-off of each replication mode: its latency without faults, and its availability
    and read staleness during a partition.
    """
    bottom = TOP + ROW * len(measured)
    latency = _logarithmic_axis(LEFT, 300, 0.1, 3_000, "median latency per region (ms, log scale)")
    availability = Axis(x=590, width=190, low=0, high=100, ticks=(0, 50, 100), unit="% of requests")
    stale = _logarithmic_axis(842, 220, 10, 100_000, "age of the stalest read (ms, log scale)")
    parts = [*latency.draw(TOP, bottom), *availability.draw(TOP, bottom), *stale.draw(TOP, bottom)]
    first = measured[0]
    title = f"PACELC, measured: {first.replicas} replicas, topology {first.topology}"
    parts += [
        text(NAME_X, 30, title, "title"),
        text(
            NAME_X,
            50,
            f"{first.seeds} simulations per mode; a minority is partitioned; request deadline "
            f"{first.deadline_ms} ms",
            "small",
        ),
        text(LEFT, TOP - 38, "No faults: latency", "head"),
        text(590, TOP - 38, "Partition: availability", "head"),
        text(842, TOP - 38, "Partition: read staleness", "head"),
        *_legend(LEFT, TOP - 18, (("reads", READ_COLOUR), ("writes", WRITE_COLOUR))),
        text(590, TOP - 14, "bars: minority; ticks: majority", "small"),
        *_legend(
            842, TOP - 18, (("minority", STALE_COLOURS["minority"]), ("majority", STALE_COLOURS["majority"]))
        ),
    ]
    for position, each in enumerate(measured):
        y = TOP + ROW * position
        parts.append(path(f"M{NAME_X} {y:.0f}H1150", stroke="#ced4da"))
        parts += _row(each, promises.get(each.kind), y, latency, availability, stale)
    notes = [
        "Availability excludes the time to detect the partition. Staleness: ○ no stale reads, – no "
        "successful reads.",
    ]
    if source:
        notes.append(f"Delays: {source}.")
    for number, note in enumerate(notes):
        parts.append(text(NAME_X, bottom + 60 + 16 * number, note, "small"))
    return document(1174, bottom + 76 + 16 * len(notes), title, parts)


def _row(
    each: Measurement, promise: Guarantees | None, y: float, latency: Axis, availability: Axis, stale: Axis
) -> Iterable[Markup]:
    yield text(NAME_X, y + 22, each.kind, "head")
    label = each.level
    if promise is not None:
        label = f"P{promise.partition}/E{promise.otherwise}, {each.level}"
    yield text(NAME_X, y + 38, label, "small")
    for offset, colour, what in ((18, READ_COLOUR, "reads"), (38, WRITE_COLOUR, "writes")):
        medians = []
        for region, phases in each.regions.items():
            figures = getattr(phases[STEADY], what)
            if figures.median_ms >= 0:
                medians.append((figures.median_ms, region))
        if medians:
            ends = latency.at(min(medians)[0]), latency.at(max(medians)[0])
            line = f"M{ends[0]:.1f} {y + offset}H{ends[1]:.1f}"
            yield path(line, stroke=colour, stroke_width=3, stroke_opacity=0.35, stroke_linecap="round")
        for median, region in medians:
            tooltip = f"{region}: {what} {median:.1f} ms"
            yield circle(latency.at(median), y + offset, 4.5, tooltip, fill=colour, fill_opacity=0.85)
        cut = 100 * getattr(each.minority.settled, what).available
        other = 100 * getattr(each.majority.settled, what).available
        width = max(1.5, availability.at(cut) - availability.x)
        tooltip = f"{what}, minority side: {cut:.0f} %"
        yield rect(availability.x, y + offset - 6, width, 12, tooltip, rx=2, fill=colour, fill_opacity=0.85)
        tick = f"M{availability.at(other):.1f} {y + offset - 8}v16"
        yield path(tick, f"{what}, majority side: {other:.0f} %", stroke="#212529", stroke_width=2.5)
        yield text(availability.x + availability.width + 8, y + offset + 4, f"{cut:.0f} %", "small")
    for offset, name, side in ((18, "minority", each.minority), (38, "majority", each.majority)):
        yield from _staleness(y + offset, STALE_COLOURS[name], side, stale)


def _staleness(y: float, colour: str, side: Side, stale: Axis) -> Iterable[Markup]:
    """Draw the age of a side's stalest read, or a mark if no read was stale or none succeeded."""
    reads = side.whole.reads
    if not reads.available:
        yield text(stale.x, y + 4, "–", "small", "middle")
    elif not reads.stale:
        yield circle(stale.x, y, 4, fill="#fff", stroke=colour, stroke_width=1.5)
    else:
        end = stale.at(reads.age_ms)
        yield path(f"M{stale.x:.1f} {y}H{end:.1f}", stroke=colour, stroke_width=6)
        yield text(end + 6, y + 4, f"{reads.age_ms / 1000:.1f} s, {reads.stale:.0%} of reads", "small")


def failover(gaps: Sequence[FailoverSummary], *, deadline_ms: int, topology: str) -> str:
    """Draw each replication mode's longest write outage after a node is killed."""
    kinds = list(dict.fromkeys(gap.kind for gap in gaps))
    top, row, left = 120, 52, 204
    bottom = top + row * len(kinds)
    axis = _logarithmic_axis(left, 560, 1, 10_000, "time without an acknowledged write (ms, log scale)")
    hits = max(gap.hits for gap in gaps)
    title = "Failover time for writes when one node is killed"
    parts = [
        text(NAME_X, 30, title, "title"),
        text(
            NAME_X,
            50,
            f"Topology {topology}; bars: maximum of {hits} kills, each node in turn; dots: per killed node",
            "small",
        ),
        *_legend(
            NAME_X,
            76,
            (
                ("process killed", GAP_COLOURS[PROCESS]),
                ("machine lost (no connection reset)", GAP_COLOURS[MACHINE]),
            ),
        ),
        *axis.draw(top - 8, bottom),
    ]
    x = axis.at(deadline_ms)
    parts.append(path(f"M{x:.1f} {top - 8}V{bottom}", stroke="#e03131", stroke_dasharray="5 4"))
    parts.append(text(x, top - 14, "request deadline", "small", "middle"))
    for position, kind in enumerate(kinds):
        y = top + row * position
        parts.append(text(NAME_X, y + 26, kind, "head"))
        parts.append(path(f"M{NAME_X} {y + row - 6}H{left + 640}", stroke="#f1f3f5"))
        for number, gap in enumerate(each for each in gaps if each.kind == kind):
            middle = y + 12 + 18 * number
            end = axis.at(gap.worst_ms)
            colour = GAP_COLOURS[gap.way]
            parts.append(rect(left, middle - 6, end - left, 12, rx=2, fill=colour, fill_opacity=0.75))
            parts += [
                circle(axis.at(longest), middle, 2.5, f"node {victim}: {longest:.0f} ms", fill="#212529")
                for victim, longest in gap.victims.items()
            ]
            parts.append(text(end + 8, middle + 4, f"{gap.worst_ms:,.0f} ms", "small"))
    return document(left + 664, bottom + 56, title, parts)


def _logarithmic_axis(x: float, width: float, low: float, high: float, unit: str) -> Axis:
    ticks = []
    tick = low
    while tick <= high * 1.001:
        ticks.append(tick)
        tick *= 10
    return Axis(x=x, width=width, low=low, high=high, ticks=tuple(ticks), unit=unit)


def balancing(found: Sequence[BalancerResult], moved: Mapping[str, float]) -> str:
    """Draw each balancer's p99 latency per scenario, and its share of keys remapped when a node joins."""
    balancers = list(moved)
    bottom = TOP + ROW * len(balancers)
    axis = _logarithmic_axis(LEFT, 560, 1, 10_000, "p99 latency (ms, log scale)")
    scenes = dict(zip(dict.fromkeys(each.scene for each in found), SCENARIO_COLOURS, strict=False))
    title = "Client-side load balancers: three nodes, sixteen independent clients"
    parts = [
        *axis.draw(TOP, bottom),
        text(NAME_X, 30, title, "title"),
        text(
            NAME_X,
            50,
            "Every run sends the same requests, at 40% of the capacity of three equal nodes",
            "small",
        ),
        *_legend(LEFT, TOP - 18, list(scenes.items())),
        text(REMAPPED_COLUMN_X, TOP - 14, "keys remapped", "small"),
        text(REMAPPED_COLUMN_X, TOP - 2, "when a node joins", "small"),
    ]
    for position, balancer in enumerate(balancers):
        y = TOP + ROW * position
        parts += [
            path(f"M{NAME_X} {y:.0f}H{REMAPPED_COLUMN_X + 110}", stroke="#ced4da"),
            text(NAME_X, y + 33, balancer),
        ]
        for place, each in enumerate(each for each in found if each.balancer == balancer):
            line = y + 10 + 12 * place
            parts.append(
                rect(
                    LEFT,
                    line,
                    axis.at(each.p99_ms) - LEFT,
                    9,
                    rx=2,
                    fill=scenes[each.scene],
                    fill_opacity=0.85,
                )
            )
            parts.append(text(axis.at(each.p99_ms) + 5, line + 8, f"{each.p99_ms:,.0f}", "small"))
        parts.append(text(REMAPPED_COLUMN_X, y + 33, f"{moved[balancer]:.0%}"))
    return document(REMAPPED_COLUMN_X + 130, bottom + 50, title, parts)


def _legend(x: float, y: float, entries: Iterable[tuple[str, str]]) -> Iterable[Markup]:
    for label, colour in entries:
        yield rect(x, y - 5, 14, 10, rx=2, fill=colour)
        yield text(x + 20, y + 4, label)
        x += 40 + 6.8 * len(label)
