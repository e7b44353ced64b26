"""Judges the results against the goals, and prints them."""

from benchmarks.stalls.measuring import Result
from benchmarks.stalls.rows import Row

MAX_HOLD_MS = 250
BUDGET_MIB = 512
MAX_GROWTH_FACTOR = 1.5
"""How much faster than the size the CPU time may grow."""


def missed_goals(row: Row, results: dict[int, Result]) -> list[str]:
    """Return the goals that a row misses, given its result for each size."""
    missed = [f"{size:,}: {note}" for size, result in results.items() for note in result.notes]
    if not row.writes and any(result.hold_ms > MAX_HOLD_MS for result in results.values()):
        missed.append("LONG HOLD")
    if any(result.peak_mib > BUDGET_MIB for result in results.values()):
        missed.append("OVER BUDGET")
    small, large = min(results), max(results)
    if results[large].cpu_ms > MAX_GROWTH_FACTOR * large / small * results[small].cpu_ms:
        missed.append("FAST GROWTH")
    return missed


def show(
    rows: dict[str, Row], own: dict[int, dict[str, Result]], peers: dict[str, dict[str, Result]]
) -> bool:
    """Print the table and the long writes. Return whether every row meets its goals."""
    titles = ["Request", *[f"{size:,}: hold / CPU / MiB" for size in own], *peers, "Notes"]
    print("| " + " | ".join(titles) + " |\n" + "|---" * len(titles) + "|")
    failed = []
    for name, row in rows.items():
        results = {size: each[name] for size, each in own.items()}
        if missed := missed_goals(row, results):
            failed.append(name)
        others = [_peer_cell(peer, each.get(name)) for peer, each in peers.items()]
        print("| " + " | ".join([name, *map(str, results.values()), *others, "; ".join(missed)]) + " |")
    print(f"\nWrites that hold the node for over {MAX_HOLD_MS} ms:")
    for name, result in sorted(own[max(own)].items(), key=lambda item: -item[1].hold_ms):
        if rows[name].writes and result.hold_ms > MAX_HOLD_MS:
            print(f"{result.hold_ms:8,.0f} ms  {name}")
    print(f"\n{len(failed)} of {len(rows)} rows miss a goal.", *failed, sep="\n  ")
    return not failed


def _peer_cell(peer: str, result: Result | None) -> str:
    if result is None:
        return ""
    return "error" if result.notes else f"{result.cpu_ms if peer == 'kvrocks' else result.hold_ms:.0f}"
