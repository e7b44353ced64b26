"""Measures one row: the bystander's wait, the node's CPU time and memory, and elections."""

import re
from dataclasses import dataclass
from math import nan
from pathlib import Path

from benchmarks.cliffs.servers import Server, process_cpu_us, settle
from benchmarks.stalls import bystander
from benchmarks.stalls.rows import Row, Size


@dataclass(frozen=True, slots=True)
class Result:
    """The figures of one row at one size. `notes` are errors and elections."""

    hold_ms: float = nan
    cpu_ms: float = nan
    peak_mib: float = nan
    notes: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.hold_ms:.0f} / {self.cpu_ms:.0f} / {self.peak_mib:.0f}"


def measure(server: Server, row: Row, size: Size) -> Result:
    """Send a row's requests to the leader, beside the bystander."""
    server.aim_at_leader()
    action = row.prepare(server, size)
    settle(server, 30)
    pid, first_term, notes = server.info("process_id"), server.term(), []
    for each in server.pids:
        Path(f"/proc/{each}/clear_refs").write_text("5")  # Resets VmHWM; see proc(5).
    first_us = process_cpu_us(pid)
    hold_ms, errors = bystander.watch(server, pid, lambda: notes.extend(action()))
    cpu_ms = (process_cpu_us(pid) - first_us) / 1000
    if elections := server.term() - first_term:
        notes.append(f"ELECTION (term +{elections})")
    return Result(hold_ms, cpu_ms, max(map(_peak_mib, server.pids)), (*notes, *errors))


def _peak_mib(pid: int) -> float:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1024
