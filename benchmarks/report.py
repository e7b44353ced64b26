"""Tables of the results, for the terminal and in Markdown for docs/reference/benchmarks.md."""

from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks.rows import GROUPS, MAIN_ROWS

Throughput = Mapping[str, Mapping[str, Mapping[str, Any]]]
"""Summaries by row and system."""

SECTIONS = {
    "Throughput": (*MAIN_ROWS, "set64-follower", "get64-follower"),
    "Data larger than the cache": GROUPS["ycsb"].rows,
    "Data types": GROUPS["types"].rows,
    "Replication modes": GROUPS["modes"].rows,
    "BullMQ": ("bullmq",),
}


def hardware(document: Mapping[str, Any]) -> str:
    """Describe the machine of a run in one line."""
    known = document["machine"]
    return f"{known['processor']}, {known['cores']} cores, Linux {known['kernel']}, Python {known['python']}"


def details(titles: Mapping[str, str], throughput: Throughput) -> list[list[str]]:
    """Return a heading, and one line for each workload and system."""
    lines = [["Workload", "System", "Per second", "p50 (ms)", "p99 (ms)", "CPU (µs)", "comity / system"]]
    for row, systems in throughput.items():
        ours = systems.get("comity", {}).get("per_second")
        for place, (system, cell) in enumerate(systems.items()):
            cpu_s = cell["cpu_s_per_100k"]
            lines.append(
                [
                    "" if place else titles[row],
                    system,
                    f"{cell['per_second']:,.0f}",
                    f"{cell['p50_ms']:,.2f}",
                    f"{cell['p99_ms']:,.2f}",
                    "" if cpu_s is None else f"{cpu_s * 10:,.{1 if cpu_s < 1 else 0}f}",
                    f"{ours / cell['per_second']:.2f}" if ours and system != "comity" else "",
                ]
            )
    return lines


def multiples_of_etcd(titles: Mapping[str, str], throughput: Throughput) -> list[list[str]]:
    """Return a heading, and a line of throughputs divided by etcd's for each workload that etcd ran."""
    rows = {row: cells for row, cells in throughput.items() if row in MAIN_ROWS and "etcd" in cells}
    systems = list(dict.fromkeys(system for cells in rows.values() for system in cells if system != "etcd"))
    lines = [["Throughput / etcd's", *systems]]
    for row, cells in rows.items():
        etcd = cells["etcd"]["per_second"]
        ratios = [f"{cells[name]['per_second'] / etcd:.1f}" if name in cells else "" for name in systems]
        lines.append([titles[row], *ratios])
    return lines


def _table(lines: Sequence[Sequence[str]], text_columns: int) -> str:
    """Return a Markdown table whose later columns are aligned right, or "" if there is only a heading."""
    heading, *body = lines
    rule = "|" + "---|" * text_columns + "--:|" * (len(heading) - text_columns)
    formatted = [f"| {' | '.join(line)} |" for line in lines]
    return "\n".join([formatted[0], rule, *formatted[1:]]) if body else ""


def markdown(titles: Mapping[str, str], document: Mapping[str, Any]) -> str:
    """Return the command, hardware, versions and results of a run, under the headings of the results page."""
    throughput = document.get("throughput", {})
    facts = [hardware(document), *document.get("versions", {}).values()]
    blocks = ["# Benchmark results", f"```sh\n{document['command']}\n```", f"{'; '.join(facts)}."]
    blocks += [f"Skipped {name}: not installed: {why}" for name, why in document.get("skipped", {}).items()]
    others = [row for row in throughput if not any(row in rows for rows in SECTIONS.values())]
    for heading, rows in (*SECTIONS.items(), ("Other workloads", others)):
        if part := {row: cells for row, cells in throughput.items() if row in rows}:
            blocks += [f"## {heading}", _table(multiples_of_etcd(titles, part), 1)]
            blocks.append(_table(details(titles, part), 2))
    if goals := [
        [each[name] for name in ("what", "wanted", "text", "verdict")] for each in document["targets"]
    ]:
        blocks += ["## Goals", _table([["Measurement", "Goal", "Measured", "Result"], *goals], 4)]
    return "\n\n".join(filter(None, blocks)) + "\n"
