import signal
from collections.abc import Callable
from contextlib import suppress

import pytest

from comity.simulator.errors import Violation
from comity.simulator.generate import run_case
from comity.simulator.runtime import step_limit
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.settings import Case, Round

CASES = [Case(seed=0, nodes=3, duration_ms=100, rounds=rounds) for rounds in ((), (Round(at_ms=0),))]


def violation_with(case: Case, event: Callable[[EventLoop], None]) -> Violation:
    result = run_case(case, lambda simulation: simulation.world.at(1, event, simulation.world))
    assert result.violation is not None
    assert result.violation.kind == "step-limit"
    return result.violation


@pytest.mark.slow_after_first
@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize(("delay_ns", "reason"), [(0, "time did not advance"), (1, "has not ended")])
def test_endless_events_are_a_violation(case: Case, delay_ns: int, reason: str, monkeypatch) -> None:
    def again(world: EventLoop) -> None:
        world.after(delay_ns, again, world)

    monkeypatch.setattr(step_limit, "EVENTS_PER_RUN", 20_000)
    assert reason in violation_with(case, again).detail


def test_handler_that_never_returns_is_a_violation_although_it_catches_exceptions() -> None:
    def spin(_: EventLoop) -> None:
        assert signal.setitimer(signal.ITIMER_VIRTUAL, 0.01, 0.01)[1] == step_limit.MAX_EVENT_CPU_S
        while True:
            with suppress(Exception):
                sum(range(1000))

    assert "in spin" in violation_with(CASES[0], spin).detail
    assert signal.getitimer(signal.ITIMER_VIRTUAL) == (0, 0)


def test_each_instant_has_its_own_count() -> None:
    world = EventLoop()
    world.max_events_per_instant = 2
    for time_ns in (0, 0, 1, 1):
        world.at(time_ns, list)
    world.run_until(5)
    world.after(0, list)
    world.run_until(5)
    assert world.event_count == 5
