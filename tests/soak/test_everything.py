"""The soak test at its default length, and short runs with a planted defect, which it must find."""

from pathlib import Path
from typing import Any

import pytest
from tests.soak.run import Result, Soak

from comity.chaos.network import CannotCutLinks

pytestmark = [pytest.mark.soak, pytest.mark.processes]


def run(directory: Path, **options: Any) -> Result:
    try:
        return Soak(directory, **options).run()
    except CannotCutLinks as missing:
        pytest.skip(str(missing))


@pytest.mark.parametrize(
    ("plant", "message"),
    [("lost-write", "are possible"), ("stray-key", "never written"), ("stale-restore", "after the restore")],
)
def test_planted_defect_fails_the_run(plant: str, message: str, tmp_path: Path) -> None:
    problems = run(tmp_path, duration_s=6.0, plant=plant).problems
    assert any(message in problem for problem in problems), problems


def test_all_features_together_survive_an_hour_of_faults(tmp_path: Path) -> None:
    result = run(tmp_path)
    assert (result.problems, result.untested) == ([], [])
