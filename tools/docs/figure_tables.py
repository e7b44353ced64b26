"""The benchmark behind each table of the manual, and the figures that the table takes from its output."""

from collections.abc import Callable, Iterator
from statistics import median
from typing import Any, NamedTuple

from benchmarks.rows import BY_NAME
from benchmarks.scale.choices import PAIRS

Cell = str | float | list[float]
"""A label, one figure, or the figures of all rounds."""
Rows = Iterator[list[Cell]]
"""The heading, and then the rows."""
MIB = 1 << 20


def text_of(cell: Cell) -> str:
    """Format a figure with three significant digits, and those of several rounds as "median (range)"."""
    if isinstance(cell, list):
        return f"{text_of(median(cell))} ({text_of(min(cell))} to {text_of(max(cell))})"
    return cell if isinstance(cell, str) else f"{round(float(f'{cell:.3g}'), 2):,.10g}"


def _rates(cell: Any) -> list[float]:
    return [each["per_second"] for each in cell["rounds"]]


def is_conclusive(gains: list[float]) -> bool:
    """Return whether all rounds found a gain, or all a loss."""
    return min(gains) > 1 or max(gains) < 1


def _throughput(output: Any) -> Rows:
    yield ["Workload", "System", "Per second", "p50 (ms)", "p99 (ms)", "CPU (µs)"]
    for row, systems in output["throughput"].items():
        for system, cell in systems.items():
            title = BY_NAME[row].title if system == "comity" else ""
            yield [title, system, _rates(cell), cell["p50_ms"], cell["p99_ms"], cell["cpu_s_per_100k"] * 10]


def _latency(output: Any) -> Rows:
    yield ["Request", "System", "p50 (ms)", "p99 (ms)", "p99.9 (ms)", "The machine's p99.9 (ms)"]
    for kind in ("write", "read"):
        for system, rounds in output.items():
            p50, p99, p999 = ([each[kind][name] for each in rounds] for name in ("p50", "p99", "p99.9"))
            title = kind.capitalize() if system == "comity" else ""
            yield [title, system, median(p50), median(p99), p999, [each["late"]["p99.9"] for each in rounds]]


def _applications(output: Any) -> Rows:
    yield ["Workload", "Per second", "CPU (µs)", "One Valkey node, per second"]
    for title, rounds in output.items():
        cpu_us, _, rates = zip(*(each["comity"] for each in rounds), strict=True)
        yield [title, [*rates], [*cpu_us], [rate for _, _, rate in (each["valkey"] for each in rounds)]]


def _frameworks(output: Any) -> Rows:
    yield ["Application", "Per second", "CPU (µs)", "One Valkey node, per second", "Its CPU (µs)"]
    for title, rounds in output.items():
        cpu_us, _, rates = zip(*(each["comity"] for each in rounds), strict=True)
        valkey_us, _, valkey_rates = zip(*(each["valkey"] for each in rounds), strict=True)
        yield [title, [*rates], [*cpu_us], [*valkey_rates], [*valkey_us]]


def _rounds(output: Any, experiment: str, title: str) -> list[float]:
    return [each[title] for each in output[experiment]["comity"]]


def _nodes(output: Any) -> Rows:
    yield ["Clients on each node", "Command", "3 nodes (µs)", "9 nodes (µs)", "Busiest of 9 (µs)", "Gain"]
    columns = "3 nodes (µs)", "9 nodes (µs)", "busiest of 9 (µs)", "gain"
    for kind in ("ordinary", "cluster"):
        for command in ("SET", "GET"):
            cells = [_rounds(output, "nodes-256", f"{kind} {command}, {each}") for each in columns]
            if is_conclusive(cells[-1]):
                yield [f"256 {kind}", command, *cells]


def _choices(output: Any) -> Rows:
    def change(title: str, figure: str) -> str:
        sides = (_rounds(output, "choices", f"{title}, {side}{figure}") for side in ("without", "with"))
        return " → ".join(text_of(median(rounds)) for rounds in sides)

    yield ["Choice", "CPU (µs)", "Busiest (µs)", "Per second", "Gain"]
    for title in PAIRS:
        changes = (change(title, figure) for figure in (" (µs)", ", busiest (µs)", ", per second"))
        if is_conclusive(gains := _rounds(output, "choices", f"{title}, gain")):
            yield [title, *changes, gains]


def _commands(output: Any) -> Rows:
    def ratio(row: Any) -> float:
        return float(row["comity_us"] / row["peer_us"])

    yield ["Kind", "CPU (µs)", "Times the peer's", "Highest multiple"]
    for kind in dict.fromkeys(row["kind"] for row in output):
        rows = [row for row in output if row["kind"] == kind]
        costs = [row["comity_us"] for row in rows]
        if compared := [row for row in rows if row["peer_us"]]:
            yield [kind, costs, [*map(ratio, compared)], f"`{max(compared, key=ratio)['name']}`"]
        else:
            yield [kind, costs, "No peer", ""]


def _failover(output: Any) -> Rows:
    killed = output["failover"]
    yield ["Failure", "How the other nodes notice", "Seconds"]
    yield ["Killed process (`kill -9`)", "The operating system closes its connections", killed["times"]]
    yield ["Lost machine (`SIGSTOP`)", "The election timeout expires", killed["silent"]["times"]]


def _sizing(output: Any) -> Rows:
    yield ["Step", "Time (s)", "CPU (s)", "Node (MiB)", "Tool (MiB)", "Disk (MiB)"]
    for step in output["results"]:
        if step["error"]:
            raise SystemExit(f"{step['step']} failed: {step['error']}")
        peaks = {name: each["peak_bytes"] // MIB for name, each in step["memory"].items()}
        yield [
            step["step"].capitalize(),
            *(step["seconds"], step["cpu_seconds"]),
            max(peak for name, peak in peaks.items() if name.startswith("node")),
            max((peak for name, peak in peaks.items() if not name.startswith("node")), default=""),
            step["disk_bytes"] // MIB,
        ]


class Table(NamedTuple):
    """The source of one table."""

    command: str
    """The words after `python -m`."""
    output_option: str
    """The option that makes the benchmark write one JSON file into the folder `{}`."""
    rows: Callable[[Any], Rows]


_FOLDER, _FILE, _ROUNDS = "--output={}", "--json={}/result.json", "--rounds 7 --seconds 0.5"
_LONG_ROUNDS = "--rounds 5 --min-seconds 5"
"""Shorter rounds can miss flushes and compactions."""
TABLES = {
    "headline": Table(
        f"benchmarks --only set64 get64 --systems comity etcd valkey kvrocks --seconds 6 {_LONG_ROUNDS}",
        _FOLDER,
        _throughput,
    ),
    "headline-jobs": Table(
        f"benchmarks.applications --only 'Celery, 1 shard$' {_LONG_ROUNDS}", _FILE, _frameworks
    ),
    "throughput": Table(
        f"benchmarks --only ycsb --systems comity etcd valkey kvrocks {_ROUNDS}", _FOLDER, _throughput
    ),
    "latency": Table("benchmarks.latency --systems comity etcd valkey", _FILE, _latency),
    "applications": Table(
        "benchmarks.cliffs --only '^production: (SET|GET|connect|web)'", _FILE, _applications
    ),
    "frameworks": Table(
        "benchmarks.applications --only '^(BullMQ, . shards?|Django, 1 shard)$'", _FILE, _frameworks
    ),
    "nodes": Table("benchmarks.scale --only nodes-256", _FILE, _nodes),
    "choices": Table("benchmarks.scale --only choices --rounds 15", _FILE, _choices),
    "commands": Table("benchmarks.every_command", _FILE, _commands),
    "failover": Table("benchmarks --only failover", _FOLDER, _failover),
    "sizing": Table(
        "benchmarks.sizing --keys 1250000 --value-bytes 4096 --default-settings "
        "--steps load backup replace restore verify",
        "--out={}",
        _sizing,
    ),
}
