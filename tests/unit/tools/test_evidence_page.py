"""The test evidence page matches its recorded results and covers every simulation profile and mutant."""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from comity.simulator.coverage import seeds_of_mutants
from comity.simulator.mutants import MUTANTS
from comity.simulator.sim_profiles import TRIALS

DOCS = Path(__file__).parents[3] / "docs"
TOOLS = DOCS.parent / "tools" / "docs"


def _build() -> ModuleType:
    spec = importlib.util.spec_from_file_location("proof_build", TOOLS / "evidence.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_page_matches_recorded_results() -> None:
    found = json.loads((TOOLS / "evidence.json").read_text())
    assert (DOCS / "reference" / "test-evidence.md").read_text() == _build().page(found)


def test_results_cover_every_profile_and_mutant() -> None:
    found = json.loads((TOOLS / "evidence.json").read_text())
    assert set(found["seeds"]) - set(_build().SEPARATE) == set(TRIALS)
    assert set(found["mutants"]) == {mutant.name for mutant in MUTANTS}


def test_all_seeds_passed_and_no_mutant_survived() -> None:
    found = json.loads((TOOLS / "evidence.json").read_text())
    assert all(row["passed"] == row["seeds"] for row in found["seeds"].values())
    assert all(row["seed"] is not None for row in found["mutants"].values())


def test_mutant_seed_baseline_matches_recorded_results() -> None:
    assert seeds_of_mutants() == _build().yardstick(json.loads((TOOLS / "evidence.json").read_text()))


RESULT = {"seeds": 7, "passed": 6, "simulated_ms": 0, "faults": {"rot": 2}, "operations": {}, "restarts": 0}


def test_results_of_separate_runs_are_merged() -> None:
    build = _build()
    found: dict[str, Any] = {"seeds": {}, "mutants": {}}
    build.merge(found, {"protocol": "engine", **RESULT})
    build.merge(found, {"raft": {**RESULT, "passed": 7}})
    page = build.page(found)
    assert "| `engine` | linearizable | 6 of 7 |" in page
    assert "| `raft` | linearizable | 7 of 7 |" in page
    assert "| `byzantine` | linearizable | not recorded |" in page


def test_a_single_run_that_could_be_a_variant_is_rejected() -> None:
    with pytest.raises(ValueError, match="expected the output of"):
        _build().merge({"seeds": {}, "mutants": {}}, {"protocol": "quorum", **RESULT})
