"""The simulator catches every mutant, and the same seed causes no violation in unmodified code."""

from __future__ import annotations

import warnings

import pytest
from tools.mutant_seeds import failure_of

from comity.simulator.campaign import hunt
from comity.simulator.coverage import catching_seeds
from comity.simulator.mutants import MUTANTS


@pytest.mark.parametrize("name", [mutant.name for mutant in MUTANTS])
def test_mutant_is_caught(name: str) -> None:
    """A change of timing can move the catching seed, so the search goes on from the recorded one."""
    recorded, _ = catching_seeds()[name]
    hunted = hunt(name, first=recorded, healthy=1)
    assert not failure_of(hunted)
    if hunted.seed != recorded:
        warnings.warn(f"seed {recorded} no longer catches {name}: run make mutants", stacklevel=1)
