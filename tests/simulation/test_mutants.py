"""The simulator catches every mutant, and the same seed causes no violation in unmodified code."""

from __future__ import annotations

import warnings

import pytest
from tools.mutant_seeds import failure_of

from comity.simulator.campaign import hunt
from comity.simulator.coverage import catching_seeds
from comity.simulator.generate import run_case
from comity.simulator.mutants import MUTANTS
from comity.simulator.settings import Case, encode_case
from comity.simulator.simulation import Result

CONTROLS: dict[bytes, Result] = {}
"""The results of cases without a bug. Several mutants may have the same scenario and seed."""


def run_controls_once(case: Case) -> Result:
    if case.mutant:
        return run_case(case)
    if (encoded := encode_case(case)) not in CONTROLS:
        CONTROLS[encoded] = run_case(case)
    return CONTROLS[encoded]


@pytest.mark.parametrize("name", [mutant.name for mutant in MUTANTS])
def test_mutant_is_caught(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """A change of timing can move the catching seed, so the search goes on from the recorded one."""
    monkeypatch.setattr("comity.simulator.campaign.run_case", run_controls_once)
    recorded, _ = catching_seeds()[name]
    hunted = hunt(name, first=recorded, healthy=1)
    assert not failure_of(hunted)
    if hunted.seed != recorded:
        warnings.warn(f"seed {recorded} no longer catches {name}: run make mutants", stacklevel=1)
