"""`comity top`: show the live load of every node and keyspace."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Annotated, Any

import typer

from comity.cli.errors import execute_or_exit
from comity.cli.options import AsJson, Url
from comity.cli.value_options import duration_option
from comity.formats.escaping import one_line
from comity.keyspaces.shut_out import is_shut_out
from comity.observe.absence import AWAY
from comity.observe.cluster_view import ClusterView, NodeView, decode_cluster

if TYPE_CHECKING:
    from comity.node.runtime.messages.core import NodeSample, Verdict

Row = dict[str, Any]

LOAD_COLUMNS = ("commands/s", "p50", "p99", "log_write_p99", "busy")
BROKEN = "BROKEN"
"""The prefix of a violated probe verdict in a row. The table shows it as VIOLATED."""
HEADINGS = {
    "name": "keyspace",
    "level": "guarantee",
    "commands/s": "ops/s",
    "log_write_p99": "fsync p99",
    "busy": "CPU",
    "held": "verified for",
}
"""The table heading of each row key that is not its own heading."""
DISPLAY_VALUES = {"serves": "healthy", "no answer": "unreachable", "not watched": "not probed"}
"""The table's text for certain values. The `--json` output keeps the original values, because it is a public
interface.
"""
WARMUP_S = 0.8
"""The delay after the first query, while the node collects the status of its peers."""


def top(
    url: Url = "",
    every: Annotated[float, duration_option("Refresh interval in seconds.", least=0.2, most=60)] = 1.0,
    once: Annotated[bool, typer.Option("--once", help="Print one sample and exit.")] = False,
    as_json: AsJson = False,
) -> None:
    """Show live load per node and keyspace.

    Displays throughput, latency, WAL fsync latency, CPU and memory. Press Ctrl-C to exit.

    \b
    Example:
        comity top
        comity top --once --json
    """
    from rich.console import Console
    from rich.live import Live

    _sample(url)
    time.sleep(WARMUP_S)
    before = _sample(url)
    console = Console()
    shows = console.is_terminal and not once and not as_json
    try:
        with Live(console=console, auto_refresh=False, screen=True) if shows else nullcontext() as live:
            while True:
                time.sleep(every)
                now = _sample(url)
                nodes, keyspaces = _node_rows(before, now), _keyspace_rows(before, now)
                if as_json:
                    typer.echo(json.dumps({"nodes": nodes, "keyspaces": keyspaces}))
                elif live is not None:
                    live.update(_render_tables(nodes, keyspaces), refresh=True)
                else:
                    console.print(_render_tables(nodes, keyspaces))
                if once:
                    return
                before = now
    except KeyboardInterrupt:
        return


def _sample(url: str) -> ClusterView:
    return decode_cluster(execute_or_exit("top", url, "COMITY.CLUSTER"))


def _sight(node: NodeView | None) -> NodeSample | None:
    from comity.node.runtime.messages.core import sample_in

    return sample_in(node.sight) if node and node.sight else None


def _render_tables(*tables: Sequence[Row]) -> Any:
    """Render the tables one below the other, with unhealthy rows in red."""
    from rich.console import Group
    from rich.markup import escape
    from rich.table import Table

    shown: list[Any] = []
    for rows in tables:
        table = Table(*(HEADINGS.get(name, name) for name in rows[0]), box=None)
        for row in rows:
            wrong = row.get("state", "serves") != "serves" or str(row.get("held", "")).startswith(BROKEN)
            table.add_row(
                *(escape(_format_cell(*cell)) for cell in row.items()), style="red" if wrong else ""
            )
        shown += [table, ""]
    return Group(*shown)


def _format_cell(column: str, value: object) -> str:
    text = one_line(str(value))
    return (
        DISPLAY_VALUES.get(text, text).replace(BROKEN, "VIOLATED", 1) if column in ("state", "held") else text
    )


def _node_rows(before: ClusterView, now: ClusterView) -> list[Row]:
    """Return one row of load figures per node, computed from two samples."""
    earlier = {each.node: each for each in before.nodes}
    own = _sight(next((each for each in now.nodes if each.node == now.node), None))
    is_blind = own is not None and is_shut_out(own.health, now.node)
    silence = f"cannot be seen from node {now.node}" if is_blind else "no answer"
    rows = []
    for each in now.nodes:
        sight, last = _sight(each), _sight(earlier.get(each.node))
        if (absence := now.absence_of(each.node)) and absence.cause == AWAY:
            sight = None  # The last sample of a node outlives it by some seconds.
        state = silence if sight is None else "serves" if sight.ready else sight.health
        passed_s = _elapsed_s(before, earlier.get(each.node), now, each)
        figures = {}
        if last and sight and last.incarnation == sight.incarnation and passed_s > 0:
            figures = _load_figures(last, sight, now.edges_ns, passed_s)
        memory = f"{sight.memory_bytes >> 20} MiB" if sight is not None else "-"
        clients = sight.clients if sight is not None else "-"
        known = {**dict.fromkeys(LOAD_COLUMNS, "-"), **figures}
        rows.append({"node": each.node, "state": state, **known, "memory": memory, "clients": clients})
    return rows


def _keyspace_rows(before: ClusterView, now: ClusterView) -> list[Row]:
    """Return one row per keyspace, with its command rate and the consistency probe's verdict."""
    earlier = {each.node: each for each in before.nodes}
    rates: Counter[int] = Counter()
    verdicts: dict[str, Verdict] = {}
    for each in now.nodes:
        if (sight := _sight(each)) is None:
            continue
        last = _sight(earlier.get(each.node))
        known = {group.number: group.commands for group in last.groups} if last else {}
        passed_s = _elapsed_s(before, earlier.get(each.node), now, each)
        for group in sight.groups if passed_s > 0 else ():
            new = group.commands - known.get(group.number, 0)
            rates[group.number] += round(max(0, new) / passed_s)
        verdicts |= {verdict.keyspace: verdict for verdict in sight.verdicts}
    return [
        {
            "name": each.name,
            "database": each.database or 0,
            "replication": each.replication,
            "level": each.level,
            "shards": len(each.shards),
            "commands/s": sum(rates[shard.number] for shard in each.shards),
            "held": _probe_summary(verdicts.get(each.name)),
        }
        for each in now.keyspaces
    ]


def _elapsed_s(before: ClusterView, earlier: NodeView | None, now: ClusterView, each: NodeView) -> float:
    """Return the seconds between two samples of a node, or 0 if either is missing."""
    if earlier is None or earlier.age_ms is None or each.age_ms is None:
        return 0.0
    ended_ms, began_ms = now.at_ms - each.age_ms, before.at_ms - earlier.age_ms
    return float(ended_ms - began_ms) / 1000


def _load_figures(
    last: NodeSample, sight: NodeSample, edges_ns: Sequence[int], passed_s: float
) -> dict[str, str]:
    """Return a node's command rate, latency percentiles, WAL fsync latency and CPU utilization."""
    changes = [_histogram_delta(last.latency.get(name, ()), counts) for name, counts in sight.latency.items()]
    buckets = [sum(column) for column in zip(*changes, strict=True)]
    sync = _histogram_delta(last.sync, sight.sync)
    busy = max(0, sight.spent_ns - last.spent_ns) / 1e9 / passed_s
    found = (
        f"{sum(buckets) / passed_s:,.0f}",
        *(_percentile(buckets, edges_ns, share) for share in (0.5, 0.99)),
        _percentile(sync, edges_ns, 0.99),
        f"{busy:.0%}",
    )
    return dict(zip(LOAD_COLUMNS, found, strict=True))


def _histogram_delta(before: Sequence[int], now: Sequence[int]) -> list[int]:
    """Return a histogram's increase per bucket. The first element of each input is the sum of all latencies,
    and is dropped.
    """
    return [count - last for count, last in zip(now, before or [0] * len(now), strict=True)][1:]


def _percentile(buckets: Sequence[int], edges_ns: Sequence[int], share: float) -> str:
    """Format the upper bound of the histogram bucket that contains the quantile `share`."""
    left = share * sum(buckets)
    if not left:
        return "-"
    for edge_ns, count in zip(edges_ns, buckets, strict=False):
        left -= count
        if left <= 0:
            return f"{edge_ns / 1e6:g} ms"
    return f"over {edges_ns[-1] / 1e9:g} s"


def _probe_summary(verdict: Verdict | None) -> str:
    """Format the consistency probe's verdict on a keyspace."""
    if verdict is None:
        return "not watched"
    if not verdict.holds:
        return f"{BROKEN}, see {verdict.history}"
    verified_s = max(0, verdict.at_s - verdict.since_s - verdict.unavailable_ms // 1000)
    return f"{verified_s} s, {verdict.operations:,} ops"
