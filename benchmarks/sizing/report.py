"""The results of the sizing benchmark, its goals, and its Markdown tables."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any

from benchmarks.sizing.plan import DEFAULT_STEPS, STEP_TITLES

MIB = 1 << 20
STEPS = tuple(STEP_TITLES[step] for step in DEFAULT_STEPS)
MAX_GROWTH = 1.2
"""How much faster than the number of keys a step's time may grow: 12-fold for ten times the keys."""
NODE_BUDGET_BYTES = 512 * MIB
"""The `memory_bytes` of each node, and the goal for a restore."""
TOOL_BUDGET_BYTES = 192 * MIB
"""The goal for an import or a backup."""


@dataclass(frozen=True)
class Memory:
    """A process's peak resident memory during a step, and the most that it may use."""

    peak_bytes: int
    budget_bytes: int


@dataclass(frozen=True)
class Measurement:
    """One step at one size. `disk_bytes` is the size of the directory that the step wrote."""

    keys: int
    step: str
    seconds: float = 0.0
    disk_bytes: int = 0
    memory: dict[str, Memory] = field(default_factory=dict)
    error: str = ""
    """Why the step or the verification of its data failed. The other figures are then meaningless."""
    cpu_seconds: float = 0.0
    """The CPU time of all processes during the step, including the benchmark's own."""
    background_seconds: float = 0.0
    """How long the nodes stayed busy after the step, mostly with compactions."""
    tool_cpu_seconds: float = 0.0
    """The part of the CPU time that tools such as the backup took."""
    rocksdb_cpu_seconds: float = 0.0
    """The part that RocksDB's own threads took, in nodes and tools."""
    disk_growth_bytes: int = 0
    """The most by which the files of all processes together had grown during the step."""
    written_bytes: int = 0
    catch_up_seconds: dict[str, float] = field(default_factory=dict)
    """For each process that was away, the time from its start until it had caught up."""


def medians(runs: Sequence[Measurement]) -> list[Measurement]:
    """Return one result for each size and step: a failed run if there is one, or else the run with the median
    time, with each process's highest memory use in any run.
    """
    results = []
    for place in dict.fromkeys((each.keys, each.step) for each in runs):
        alike = sorted(
            [each for each in runs if (each.keys, each.step) == place], key=lambda run: run.seconds
        )
        peaks = [item for each in alike for item in each.memory.items()]
        memory = dict(sorted(peaks, key=lambda item: (item[0], item[1].peak_bytes)))
        median = replace(alike[(len(alike) - 1) // 2], memory=memory)
        results.append(next((each for each in alike if each.error), median))
    return results


def missed_goals(results: Sequence[Measurement]) -> list[str]:
    """Describe every failed step and every missed goal."""
    missed = [f"{each.step}, {each.keys:,} keys: {each.error}" for each in results if each.error]
    missed += [
        f"{each.step}, {each.keys:,} keys: {name} used {memory.peak_bytes // MIB:,} MiB, above its budget "
        f"of {memory.budget_bytes // MIB:,} MiB"
        for each in results
        for name, memory in each.memory.items()
        if memory.peak_bytes > memory.budget_bytes
    ]
    for step in STEP_TITLES.values():
        for small, large in pairwise(_finished(results, step).values()):
            growth, allowed = large.seconds / small.seconds, MAX_GROWTH * large.keys / small.keys
            if growth > allowed:
                missed.append(
                    f"{step}: the time grew {growth:.1f}-fold from {small.keys:,} to {large.keys:,} keys, "
                    f"more than {allowed:.1f}-fold"
                )
    return missed


def _finished(results: Sequence[Measurement], step: str) -> dict[int, Measurement]:
    """Return the successful measurements of a step by number of keys, in ascending order."""
    ordered = sorted(results, key=lambda each: each.keys)
    return {each.keys: each for each in ordered if each.step == step and not each.error}


def markdown(
    results: Sequence[Measurement],
    sizes: Sequence[int],
    machine: dict[str, Any],
    steps: Sequence[str] = STEPS,
    options: str = "",
) -> str:
    """Return the method, the tables and the verdict for the ascending `sizes`."""
    columns = [f"{keys:,} keys" for keys in sizes]
    growth_columns = ["Growth"] * (len(sizes) - 1)
    times = [["Step", *columns, *growth_columns, *(f"CPU, {each}" for each in columns), *growth_columns]]
    memory, disk = [["Step", "Process", "Budget", *columns]], [["Step", *columns]]
    background = [["Step", *columns]]
    for step in steps:
        found = _finished(results, step)
        row = [found.get(keys) for keys in sizes]
        wall, cpu = _times(row, lambda each: each.seconds), _times(row, lambda each: each.cpu_seconds)
        times.append([step, *wall, *cpu])
        if any(each.background_seconds for each in found.values()):
            background.append([step, *(f"{each.background_seconds:.0f} s" if each else "-" for each in row)])
        disk.append([step, *(_mib(each.disk_bytes) if each else "-" for each in row)])
        budgets = {
            _role(name): used.budget_bytes for each in found.values() for name, used in each.memory.items()
        }
        for role, budget_bytes in budgets.items():
            memory.append([step, role, _mib(budget_bytes), *(_peak(each, role) for each in row)])
    missed = missed_goals(results)
    complete = len(results) == len(sizes) * len(steps)
    verdict = "All goals were met." if complete else "The run is incomplete."
    parts = [
        f"```sh\npython -m benchmarks.sizing {options}\n```",
        f"All processes share one machine: {machine['cores']} cores ({machine['processor']}), "
        f"{machine['memory_gib']} GiB of memory, Python {machine['python']}.\n"
        "After each step, the number of keys and a seeded sample are checked, and after a restore every key. "
        "The checks are not timed.",
        "## Time",
        "The goal applies to the wall time. The CPU time is that of all processes, including the benchmark.",
        _table(times, 1),
        "After these steps, the nodes stayed busy for this long. The next step waited for them.",
        _table(background, 1),
        "## Peak memory",
        "A row for nodes shows the largest.",
        _table(memory, 2),
        "## Disk",
        "The table shows the largest data directory after each step, or the backup.",
        _table(disk, 1),
        "## Details",
        _details(results),
        "## Goals",
        "\n".join(f"- Missed: {each}" for each in missed) or verdict,
    ]
    return "\n\n".join(parts) + "\n"


def _details(results: Sequence[Measurement]) -> str:
    rows = [["Step", "Keys", "CPU of tools", "CPU of RocksDB", "Peak disk growth", "Written", "Catching up"]]
    rows += [
        [
            *(each.step, f"{each.keys:,}"),
            *(f"{each.tool_cpu_seconds:,.1f} s", f"{each.rocksdb_cpu_seconds:,.1f} s"),
            *(_mib(each.disk_growth_bytes), _mib(each.written_bytes)),
            ", ".join(f"{name}: {seconds:.1f} s" for name, seconds in each.catch_up_seconds.items()),
        ]
        for each in results
        if not each.error
    ]
    return _table(rows, 1)


def _times(row: Sequence[Measurement | None], seconds_of: Callable[[Measurement], float]) -> list[str]:
    """Return the table cells for a step's time at each size, and for its growth between the sizes."""
    seconds = [seconds_of(each) if each else 0.0 for each in row]
    growth = [f"{large / small:.1f}" if small and large else "-" for small, large in pairwise(seconds)]
    return [*(f"{each:,.1f} s" if each else "-" for each in seconds), *growth]


def _role(process: str) -> str:
    return "nodes" if process.startswith("node ") else process


def _peak(measured: Measurement | None, role: str) -> str:
    if measured is None:
        return "-"
    return _mib(max(used.peak_bytes for name, used in measured.memory.items() if _role(name) == role))


def _mib(size: int) -> str:
    return f"{size / MIB:,.0f} MiB"


def _table(rows: list[list[str]], text_columns: int) -> str:
    rule = "|" + "---|" * text_columns + "--:|" * (len(rows[0]) - text_columns)
    header, *body = [f"| {' | '.join(row)} |" for row in rows]
    return "\n".join([header, rule, *body])
