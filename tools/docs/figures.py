"""Measure the manual's performance figures, and write them into its pages. Use an idle machine.

    python -m tools.docs.figures [TABLE...] [OPTION OF THE BENCHMARK...]

Without a name, every stale table is measured. The results are kept in figures.json, and the benchmarks' own
output in results/. A figure is published even if it misses its goal.
"""

import json
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any

from tools.docs.figure_tables import TABLES, text_of
from tools.provenance import FIGURES, is_current, stamp

PAGES = (Path("README.md"), Path("docs/operating/performance.md"), Path("docs/reference/benchmarks.md"))
HEADLINE_SYSTEMS = {
    "comity": "comity, three nodes",
    "etcd": "etcd, three nodes",
    "valkey": "Valkey, one node",
    "kvrocks": "Kvrocks, one node",
}
BLOCK = re.compile(r"(<!-- make figures: ([\w-]+) -->\n).*?(<!-- end of \2 -->)", re.DOTALL)


def _table(result: dict[str, Any]) -> str:
    heading, *rows = (f"| {' | '.join(map(text_of, row))} |" for row in result["rows"])
    columns = zip(*result["rows"], strict=True)
    rule = "".join("|---" if all(isinstance(cell, str) for cell in each) else "|--:" for each in columns)
    origin = "Measured at commit {commit} ({processor}) with `python -m {command}`.".format(**result)
    return "\n".join([heading, f"{rule}|", *rows, "", origin])


def _tail_latency(result: dict[str, Any]) -> str:
    def p99(system: str) -> str:
        return text_of(next(row[3] for row in result["rows"] if row[1] == system))  # Writes come first.

    return f"{p99('comity')} ms on comity and {p99('etcd')} ms on etcd"


def _summary(results: dict[str, Any]) -> str:
    """Return the README's excerpt from the tables `headline`, `headline-jobs` and `latency`."""
    result, jobs, latency = results["headline"], results["headline-jobs"], results["latency"]
    lines = ["| System | SET per second | p99 (ms) | GET per second | p99 (ms) |", "|---|--:|--:|--:|--:|"]
    for name, label in HEADLINE_SYSTEMS.items():
        cells = (text_of(row[column]) for row in result["rows"] if row[1] == name for column in (2, 4))
        lines.append(f"| {label} | {' | '.join(cells)} |")
    _, celery = jobs["rows"]
    ours, valkey = text_of(celery[1]), text_of(celery[3])
    machines = dict.fromkeys(each["processor"] for each in (result, jobs, latency))
    lines += [
        "",
        f"With TLS, Celery runs {ours} jobs a second on comity, and {valkey} on Valkey.",
        f"Under a light load, the p99 of writes is {_tail_latency(latency)}.",
        f"Measured on {' and '.join(machines)}.",
    ]
    return "\n".join(lines)


def filled(page: str, results: dict[str, Any]) -> str:
    """Return a page with the tables of `results` between its markers."""

    def block(match: re.Match[str]) -> str:
        start, name, end = match.groups()
        text = _summary(results) if name == "summary" else _table(results[name])
        return f"{start}\n{text}\n\n{end}"

    return BLOCK.sub(block, page)


def measure(name: str, options: Sequence[str]) -> dict[str, Any]:
    """Run the benchmark of a table, and return its result."""
    table, origin, folder = TABLES[name], stamp(), Path("results", name)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    words = [*shlex.split(table.command), *options]
    subprocess.run([sys.executable, "-m", *words, table.output_option.format(folder)], check=False)
    if not (output := next(folder.glob("*.json"), None)):
        raise SystemExit(f"the benchmark of the table {name} failed")
    figures = json.loads(output.read_text(), parse_float=lambda text: float(f"{float(text):.4g}"))
    return {**origin, "command": shlex.join(words), "rows": [*table.rows(figures)]}


def main(arguments: Sequence[str]) -> None:
    """Measure the named or stale tables, and then update the pages."""
    results = json.loads(FIGURES.read_text())
    names = [*takewhile(TABLES.__contains__, arguments)]
    if arguments and not names:
        raise SystemExit(f"{__doc__}\nThe tables are: {', '.join(TABLES)}")
    stale = [name for name in TABLES if name not in results or not is_current(results[name]["commit"])]
    for name in names or stale:
        results[name] = measure(name, arguments[len(names) :])
        lines = (f'"{each}": {json.dumps(results[each], ensure_ascii=False)}' for each in sorted(results))
        FIGURES.write_text("{\n" + ",\n".join(lines) + "\n}\n")
    for page in PAGES:
        page.write_text(filled(page.read_text(), results))


if __name__ == "__main__":
    main(sys.argv[1:])
