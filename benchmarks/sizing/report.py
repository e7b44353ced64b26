"""The results of the sizing benchmark, its goals, and its Markdown tables."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from benchmarks.sizing.data import VALUE_BYTES

MIB = 1 << 20
STEPS = ("load", "restart", "add a node", "split", "back up", "restore")
MAX_GROWTH = 1.2
"""How much faster than the number of keys a step's time may grow: 12-fold for ten times the keys."""
OVERHEAD_BYTES = 512 * MIB
"""The memory that a process may use beyond its caches, at any size: 128 MiB each for the interpreter and its
allocator, the unflushed changes, RocksDB's memory table with its replay copy, and the log with its buffers.
"""


@dataclass(frozen=True)
class Memory:
    """A process's peak resident memory during a step, and the total size of its configured caches."""

    peak_bytes: int
    cache_bytes: int

    @property
    def spare_bytes(self) -> int:
        """How far the peak is below the goal."""
        return self.cache_bytes + OVERHEAD_BYTES - self.peak_bytes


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


def missed_goals(results: Sequence[Measurement]) -> list[str]:
    """Describe every failed step and every missed goal."""
    missed = [f"{each.step}, {each.keys:,} keys: {each.error}" for each in results if each.error]
    missed += [
        f"{each.step}, {each.keys:,} keys: {name} used {memory.peak_bytes // MIB:,} MiB, above its caches "
        f"({memory.cache_bytes // MIB:,} MiB) plus {OVERHEAD_BYTES // MIB} MiB"
        for each in results
        for name, memory in each.memory.items()
        if memory.spare_bytes < 0
    ]
    for step in STEPS:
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


def markdown(results: Sequence[Measurement], sizes: Sequence[int], machine: dict[str, Any]) -> str:
    """Return the method, the tables and the verdict for the ascending `sizes`."""
    columns = [f"{keys:,} keys" for keys in sizes]
    times = [["Step", *columns, *["Growth"] * (len(sizes) - 1)]]
    memory, disk = [["Step", "Process", "Caches", *columns]], [["Step", *columns]]
    for step in STEPS:
        found = _finished(results, step)
        row = [found.get(keys) for keys in sizes]
        growth = [f"{b.seconds / a.seconds:.1f}" if a and b else "-" for a, b in pairwise(row)]
        times.append([step, *(f"{each.seconds:,.1f} s" if each else "-" for each in row), *growth])
        disk.append([step, *(_mib(each.disk_bytes) if each else "-" for each in row)])
        caches = {
            _role(name): used.cache_bytes for each in found.values() for name, used in each.memory.items()
        }
        for role, cache_bytes in caches.items():
            memory.append([step, role, _mib(cache_bytes), *(_peak(each, role) for each in row)])
    missed = missed_goals(results)
    complete = len(results) == len(sizes) * len(STEPS)
    verdict = "All goals were met." if complete else "The run is incomplete."
    parts = [
        f"```sh\npython -m benchmarks.sizing --keys {' '.join(map(str, sizes))}\n```",
        f"All processes share one machine: {machine['cores']} cores ({machine['processor']}), "
        f"{machine['memory_gib']} GiB of memory, Python {machine['python']}.\n"
        f"Values are {VALUE_BYTES} random bytes. Every key is read and checked after each step, untimed.",
        "## Time",
        _table(times, 1),
        "## Peak memory",
        f"The goal for each process is its caches plus {OVERHEAD_BYTES // MIB} MiB. "
        "A row for nodes shows the largest.",
        _table(memory, 2),
        "## Disk",
        "The table shows the largest data directory after each step, or the backup.",
        _table(disk, 1),
        "## Goals",
        "\n".join(f"- Missed: {each}" for each in missed) or verdict,
    ]
    return "\n\n".join(parts) + "\n"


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
