"""The test evidence page matches its recorded results and covers every simulation profile."""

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
    assert set(found["seeds"]) - {*_build().SEPARATE, _build().COMBINED} == set(TRIALS)


def test_all_seeds_passed() -> None:
    found = json.loads((TOOLS / "evidence.json").read_text())
    assert all(row["passed"] == row["seeds"] for row in found["seeds"].values())


ORIGIN = {"commit": "abc"}
RESULT = {"seeds": 7, "passed": 6, "simulated_ms": 0, "faults": {"rot": 2}, "operations": {}, "restarts": 0}
RESULT["program"] = "python -m comity_selftest"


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


def test_a_run_without_the_self_tests_is_rejected() -> None:
    with pytest.raises(ValueError, match="expected the output of"):
        _build().merge({"seeds": {}}, {"raft": RESULT | {"program": "comity simulate"}}, ORIGIN)


def test_default_mode_alone_is_accepted_only_with_all_its_workloads() -> None:
    options = "--replication raft --nodes 5 --start-seed 0 --seeds 7 --seconds 10 --rate 40"
    found: dict[str, Any] = {"seeds": {}}
    _build().merge(found, {"protocol": "raft", "options": options, **RESULT}, ORIGIN)
    assert found["seeds"]["raft"]["seeds"] == 7
    for other in (f"{options} --no-generated", options.replace("raft", "raft-quiet")):
        with pytest.raises(ValueError, match="expected the output of"):
            _build().merge(found, {"protocol": "raft", "options": other, **RESULT}, ORIGIN)


def test_combined_workload_has_its_own_row() -> None:
    options = "--replication raft --nodes 5 --start-seed 0 --seeds 7 --seconds 8 --rate 50 --combined"
    build, found = _build(), {"seeds": {}}
    build.merge(found, {"protocol": "raft", "options": options, **RESULT}, ORIGIN)
    assert "| `raft --combined` | linearizable | 6 of 7 |" in build.page(found)
    assert "| `raft` | linearizable | not recorded |" in build.page(found)


def test_shares_of_a_sample_ignore_later_catches() -> None:
    def mutant(label: str, *statuses: str) -> dict[str, Any]:
        verdicts = [{"status": status, "by": "first", **ORIGIN} for status in statuses]
        stages = dict(zip(("generated", "related"), verdicts, strict=False))
        return {"label": label, "file": "log.py", "function": "add", **stages}

    mutants = [mutant("data", "caught", "caught")] * 6 + [mutant("data", "hung", "hung"), mutant("data")]
    mutants += [mutant("data", "out of time", "caught"), mutant("harmless", "survived", "survived")]
    mutants.append(mutant("data", "survived", "survived") | {"now_caught_by": "later"})
    sample = {"seed": 9, "processor": "", "population": {"condition": 99}, "generated_runs": 9}
    sample |= {"seconds": {"generated": 9, "related": 9}, "mutants": mutants}
    section = _build().random_mutants.section([sample])
    assert "| Harms data | 7 of 10 (70 %) | 8 of 10 (80 %) |" in section
    assert "| Misses for data | 1 not run, 1 out of time, 1 survived | 1 not run, 1 survived |" in section
    assert "catches 9 of the sample's 10 harmful mutants. It misses 1 for data." in section
