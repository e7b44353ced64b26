"""Clients cannot tell from their replies that flushes and swaps are recorded."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from comity.simulator.generate import run_case
from comity.simulator.rounds.plan import generated_case
from comity.simulator.settings import Case


def recording_case(seed: int) -> Case:
    case = generated_case(seed)
    return replace(case, settings=replace(case.settings, records_destructive=True))


@pytest.mark.parametrize(
    "seeds", [pytest.param(8, marks=pytest.mark.slow), pytest.param(200, marks=pytest.mark.soak)]
)
def test_generated_workload_fits_the_model_while_events_are_recorded(seeds: int) -> None:
    cases = [case for case in map(recording_case, range(seeds)) if flushes(case)]
    assert cases
    for case in cases:
        result = run_case(case)
        assert result.violation is None, (case.seed, result.violation.detail)


def flushes(case: Case) -> bool:
    return "FLUSH" in repr([session for each in case.rounds for session in each.sessions])
