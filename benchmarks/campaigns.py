"""Measure Dask's overhead on simulations, or the cost of checking a history larger than memory. Prints JSON.

python -m benchmarks.campaigns overhead [--seeds 25] [--rounds 2]
python -m benchmarks.campaigns history [--operations 20000000] [--backend dask]
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from benchmarks import histories, machine

PLANTED = "k0"


def _resident(pid: int) -> int:
    """Return the resident bytes of a process tree. Shared pages are counted once per process."""
    total = 0
    with suppress(OSError):
        total = machine.resident_bytes(pid)
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            total += sum(_resident(int(child)) for child in children.read_text().split())
    return total


def _comity(*words: object) -> tuple[Any, dict[str, float]]:
    """Run a comity command. Return its JSON output and the time and peak memory of its process tree."""
    command = [sys.executable, "-m", "comity", *map(str, words), "--json"]
    before, peak = os.times(), 0
    with tempfile.TemporaryFile() as output, subprocess.Popen(command, stdout=output) as process:
        while process.poll() is None:
            peak = max(peak, _resident(process.pid))
            time.sleep(0.1)
        after = os.times()
        output.seek(0)
        answer = json.load(output)
    if process.returncode not in (0, 1):
        sys.exit(f"comity {words[0]} ended with {process.returncode}: {answer}")
    return answer, {
        "wall_s": round(after.elapsed - before.elapsed, 1),
        "cpu_s": round(sum(after[2:4]) - sum(before[2:4]), 1),
        "peak_mib": peak >> 20,
    }


def overhead(seeds: int, rounds: int, jobs: int) -> dict[str, Any]:
    """Run the same seeds of every mode on both backends, alternating which one goes first."""
    runs: dict[str, list[dict[str, float]]] = {"loky": [], "dask": []}
    found = []
    for number in range(rounds):
        for backend in sorted(runs, reverse=number % 2 == 0):
            kinds, took = _comity("simulate", "--all", "--seeds", seeds, "--jobs", jobs, "--backend", backend)
            runs[backend].append(took)
            found.append([(kind["account"], kind["events"]) for kind in kinds.values()])
    more = {
        what: round(sum(run[what] for run in runs["dask"]) / sum(run[what] for run in runs["loky"]) - 1, 3)
        for what in ("wall_s", "cpu_s")
    }
    same = all(each == found[0] for each in found)
    return {**runs, "overhead": more, "right": same, "under_10_percent": more["wall_s"] < 0.1}


def history(operations: int, jobs: int, backend: str) -> dict[str, Any]:
    """Time the check of a valid history, and of the same history with a stale read appended."""

    def operation(f: str, value: int) -> bytes:
        event = {"process": 0, "f": f, "key": PLANTED, "value": value}
        invoked = {**event, "type": "invoke", "value": value if f == "write" else None}
        return encoder.encode_lines([invoked, {**event, "type": "ok"}])

    encoder = msgspec.json.Encoder()
    with tempfile.NamedTemporaryFile(suffix=".jsonl") as file:
        file.writelines(
            encoder.encode(each) + b"\n" for each in histories.registers(random.Random(1), operations - 2)
        )
        file.write(operation("write", -1) + operation("write", -2))
        file.flush()
        size = file.tell()
        # A large history must be split automatically, without --by-key.
        words = ["check", file.name, "--jobs", jobs, "--backend", backend, *["--by-key"] * (size < 1 << 30)]
        valid, first = _comity(*words)
        file.write(operation("read", -1))
        file.flush()
        planted, second = _comity(*words)
    stuck = [(each["key"], [o["index"] for o in each.get("stuck", ())]) for each in planted["verdicts"]]
    return {
        "file_mib": size >> 20,
        "valid": {name: valid[name] for name in ("status", "operations", "keys")} | first,
        "planted": {"status": planted["status"], "stuck": stuck} | second,
        "right": (valid["status"], valid["operations"], stuck)
        == ("valid", operations, [(PLANTED, [operations])]),
        "within_2_gib": max(first["peak_mib"], second["peak_mib"]) <= 2048,
    }


def main() -> int:
    """Return 0 if the results are correct, regardless of performance."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.campaigns", description=__doc__)
    parser.add_argument("part", choices=("overhead", "history"))
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--seeds", type=int, default=25, help="overhead: of each kind")
    parser.add_argument("--rounds", type=int, default=2, help="overhead: runs on each backend")
    parser.add_argument(
        "--operations", type=int, default=20_000_000, help="history: 200 bytes each in TMPDIR"
    )
    parser.add_argument("--backend", default="loky", help="history: where the keys are judged")
    chosen = parser.parse_args()
    if not Path("/proc/thread-self/children").exists():
        parser.error("this kernel does not list a process's children, so their memory cannot be summed")
    facts = machine.facts()
    if chosen.part == "overhead":
        figures = overhead(chosen.seeds, chosen.rounds, chosen.jobs)
    else:
        figures = history(chosen.operations, chosen.jobs, chosen.backend)
    print(json.dumps({"machine": facts, **figures}, indent=2))
    return 0 if figures["right"] else 1


if __name__ == "__main__":
    sys.exit(main())
