"""The test evidence page matches its recorded results and covers every simulation profile."""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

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


def test_results_cover_every_profile() -> None:
    found = json.loads((TOOLS / "evidence.json").read_text())
    assert set(found["seeds"]) - set(_build().SEPARATE) == set(TRIALS)


def test_all_seeds_passed() -> None:
    found = json.loads((TOOLS / "evidence.json").read_text())
    assert all(row["passed"] == row["seeds"] for row in found["seeds"].values())


ORIGIN = {"commit": "abc"}
RESULT = {"seeds": 7, "passed": 6, "simulated_ms": 0, "faults": {"rot": 2}, "operations": {}, "restarts": 0}


def test_results_of_separate_runs_are_merged() -> None:
    build = _build()
    found: dict[str, Any] = {"seeds": {}}
    build.merge(found, {"protocol": "engine", **RESULT}, ORIGIN)
    build.merge(found, {"raft": {**RESULT, "passed": 7}}, ORIGIN)
    page = build.page(found)
    assert "| `engine` | linearizable | 6 of 7 |" in page
    assert "| `raft` | linearizable | 7 of 7 |" in page
    assert "| `byzantine` | linearizable | not recorded |" in page


def test_a_single_run_that_could_be_a_variant_is_rejected() -> None:
    with pytest.raises(ValueError, match="expected the output of"):
        _build().merge({"seeds": {}}, {"protocol": "quorum", **RESULT}, ORIGIN)


def test_default_mode_alone_is_accepted_only_with_all_its_workloads() -> None:
    options = "--replication raft --nodes 5 --start-seed 0 --seeds 7 --seconds 10 --rate 40"
    found: dict[str, Any] = {"seeds": {}}
    _build().merge(found, {"protocol": "raft", "options": options, **RESULT}, ORIGIN)
    assert found["seeds"]["raft"]["seeds"] == 7
    for other in (f"{options} --no-generated", options.replace("raft", "raft-quiet")):
        with pytest.raises(ValueError, match="expected the output of"):
            _build().merge(found, {"protocol": "raft", "options": other, **RESULT}, ORIGIN)


def test_share_of_a_sample_needs_all_labels_and_ignores_later_catches() -> None:
    section = _build().random_mutants.section
    mutants = [{"status": status} for status in ("caught", "hung", "survived", "out of time")]
    sample = dict.fromkeys(("seed", "conditions", "measured_tests", "related_tests", "seconds"), 9)
    sample |= {"mutants": mutants, **ORIGIN}
    mutants[2] |= {"label": "harmful", "now_caught_by": "a test"}
    assert "mutants caught | not labelled |" in section([sample])
    mutants[3]["label"] = "harmless"
    assert "mutants caught | 2 of 3 |" in section([sample])
