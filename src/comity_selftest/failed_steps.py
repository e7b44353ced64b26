"""Adds failed steps to some seeds of a workload, and leaves the others as they are."""

from msgspec.structs import replace

from comity.replica import SeededRng
from comity.simulator.commands.text import show
from comity.simulator.faults.steps.choice import FAILED_STEPS
from comity.simulator.faults.steps.paths import FAMILIES
from comity.simulator.settings import Case, Fault, Round

EVERY_SEEDS = 5
ROUND_MS, AFTERMATH_MS = 300, 1500
"""How long the fault lasts in an ordinary round, and how long it outlasts the start of a rare command or the
end of another fault. It then meets the catching up and the repair that follow.
"""
_COMMON_FAMILIES = ("backend", "catalogue", "log", "relay", "transaction")
"""Each is spared half of the time, because its failures keep rarer steps from starting."""


def with_failed_steps(case: Case) -> Case:
    """Return the case of a seed with the fault, if it is one of those that have it."""
    return always_with_failed_steps(case) if (case.seed + 1) % EVERY_SEEDS == 0 else case


def always_with_failed_steps(case: Case) -> Case:
    """Add the fault to about half of a case's rounds, or else to most of its duration."""
    stream = SeededRng(case.seed, "failed steps")

    def families() -> tuple[str, ...]:
        return tuple(each for each in FAMILIES if each not in _COMMON_FAMILIES or stream.chance(0.5))

    added = [
        Fault(at_ms=at_ms, kind=FAILED_STEPS, duration_ms=duration_ms, steps=families())
        for at_ms, duration_ms in (_in_rounds(case, stream) if case.rounds else _thirds(case))
    ]
    return replace(case, faults=(*case.faults, *added))


def _thirds(case: Case) -> list[tuple[int, int]]:
    third_ms = case.duration_ms // 3
    return [(at * third_ms, third_ms * 9 // 10) for at in range(3)]


def _has_rare_command(plan: Round) -> bool:
    lines = [show(step).upper() for session in plan.sessions for step in session.steps]
    return any(name in line for line in lines for name in ("KEYSPACE ALTER", "SWAPDB", "FLUSHDB", "FLUSHALL"))


def _in_rounds(case: Case, stream: SeededRng) -> list[tuple[int, int]]:
    ends_ms = [*(each.at_ms for each in case.rounds[1:]), case.duration_ms + 1]
    windows = []
    for each, end_ms in zip(case.rounds, ends_ms, strict=True):
        others_ms = [fault.duration_ms for fault in case.faults if each.at_ms <= fault.at_ms < end_ms]
        if others_ms or _has_rare_command(each):
            windows.append((each.at_ms, max(others_ms, default=0) + AFTERMATH_MS))
        elif stream.chance(0.5):
            windows.append((each.at_ms, ROUND_MS))
    return windows
