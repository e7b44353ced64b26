"""The tables of `comity measure --locality`, `--balance` and `--balancing`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from rich.table import Table

if TYPE_CHECKING:
    from comity.measure.balance import BalanceResult
    from comity.measure.balancers import BalancerResult
    from comity.measure.locality import NodeLatency


def locality_table(kind: str, places: Sequence[NodeLatency]) -> Table:
    """Return a table of the read and write latency that clients see at each node."""
    table = Table(title=f"{kind}: one replica in each zone", title_justify="left", title_style="bold")
    levels = places[0].reads
    for heading in ("node", "zone", "replica", *(f"{level} read" for level in levels), "write"):
        table.add_column(heading, justify="left" if heading in ("zone", "replica") else "right")
    for place in places:
        reads = [_milliseconds(place.reads[level]) for level in levels]
        holds = "yes" if place.holds else "no"
        table.add_row(str(place.node), place.zone, holds, *reads, _milliseconds(place.write))
    return table


def _milliseconds(value: float) -> str:
    return f"{value:.1f} ms" if value >= 0 else "–"


def balance_table(kind: str, found: BalanceResult) -> Table:
    """Return a table of each node's load before and after rebalancing."""
    table = Table(title=f"{kind}: load per node", title_justify="left", title_style="bold")
    for heading in ("node", "speed", "fair share", "load before", "load after", "CPU before", "CPU after"):
        table.add_column(heading, justify="right")
    speeds = sum(each.speed for each in found.workers)
    for each in found.workers:
        shares = (each.speed / speeds, each.before, each.after, each.busy_before, each.busy_after)
        table.add_row(str(each.node), f"{each.speed:.2f}", *(f"{100 * share:.0f} %" for share in shares))
    return table


def balancing_table(found: Sequence[BalancerResult], moved: dict[str, float]) -> Table:
    """Return a table that compares load balancers by latency and by remapped keys."""
    scenes = list(dict.fromkeys(each.scene for each in found))
    title = "p99 latency, and the slow node's share of requests"
    table = Table(title=title, title_justify="left", title_style="bold")
    for heading in ("balancer", *scenes, "keys remapped by a new node"):
        table.add_column(heading, justify="left" if heading == "balancer" else "right")
    for balancer, part in moved.items():
        cells = [
            f"{each.p99_ms:,.1f} ms, {each.shares[-1]:.0%}" for each in found if each.balancer == balancer
        ]
        table.add_row(balancer, *cells, f"{part:.0%}")
    return table
