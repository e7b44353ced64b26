"""Minimal counterexamples: at most three faults and six operations, drawn on one screen."""

from xml.etree import ElementTree

import pytest
from msgspec.structs import replace
from tests.support.diagrams import ABD, BUGS, ROOT, VIEWSTAMPED, saved_case
from tests.support.found_cases import without_server_switches

from comity.simulator.campaign import Plan, hunt
from comity.simulator.diagrams.recording import record
from comity.simulator.diagrams.space_time import Drawing, draw
from comity.simulator.generate import case_of, run_case
from comity.simulator.settings import Case, Fault, decode_case, encode_case
from comity.simulator.shrinking.reductions import with_recorded_timing
from comity.simulator.shrinking.shrinker import run_recording_timing, shrink


def draw_minimal_case(case: Case) -> str:
    assert case.settings.steady, "unrecorded random timing would not be counted as faults"
    assert not case.settings.listeners, "listeners' commands would not be counted as operations"
    assert len(case.faults) + len(case.delays) <= 3
    assert len(case.operations) <= 6
    assert run_case(replace(case, mutant="")).violation is None
    recording = record(case)
    assert recording.result.violation is not None
    assert sum(recording.result.faults.values()) <= 3, "even when each affected frame counts as a fault"
    picture = draw(recording)
    size = ElementTree.fromstring(picture).attrib
    assert int(size["width"]) <= 1280
    assert int(size["height"]) <= 720
    return picture


@pytest.mark.parametrize("bug", BUGS)
def test_saved_case_fails_only_with_its_bug_and_matches_docs_diagram(bug: str) -> None:
    assert draw_minimal_case(saved_case(bug)) == (ROOT / "docs" / "images" / f"{bug}.svg").read_text(
        "utf-8"
    ), "make docs"


@pytest.mark.soak
@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_found_and_shrunk_from_scratch(bug: str) -> None:
    source = saved_case(bug).source
    seed = hunt(bug, seeds=300, healthy=0, source=source).seed
    assert seed is not None
    small = shrink(Plan(mutant=bug, source=source).case(seed))
    assert small.complete
    draw_minimal_case(small.case)


def test_recorded_timing_reproduces_history_exactly() -> None:
    case = case_of(2, protocol="quorum", nodes=3, duration_ms=600, per_second=100)
    rough = replace(case.settings, loss=0.1, duplicate=0.1, reorder=0.1)
    crash = Fault(at_ms=200, kind="crash", nodes=(2,), duration_ms=100)
    ran = run_recording_timing(replace(case, settings=rough, faults=(crash,)))
    run_case(ran.case, (plain := []).append)
    assert ran.world.trace_hash() == plain[0].world.trace_hash(), "recording must not change the run"
    written = decode_case(encode_case(with_recorded_timing(ran)))
    assert {"loss", "duplicate", "reorder", "turn", "sync", "dial"} <= {each.kind for each in written.delays}
    seen = ran.cluster.history().operations
    assert run_recording_timing(written).cluster.history().operations == seen
    assert run_recording_timing(replace(written, delays=())).cluster.history().operations != seen


def test_diagram_shows_only_tested_keyspace_and_its_reported_leaders() -> None:
    leaderless, with_leader = record(saved_case(ABD)), record(saved_case(VIEWSTAMPED))
    assert not leaderless.leader_spans, "the metadata group's leader must not be shown for ABD"
    names = {name for frame in leaderless.frames for name, _ in frame.messages}
    assert names == {"Query", "Found", "Store", "Stored"}
    assert [(each.node, each.words) for each in with_leader.leader_spans] == [
        (1, "leads term 1 as primary"),
        (3, "leads term 3 as primary"),
    ]


def test_diagram_of_large_failure_shows_violating_operations() -> None:
    small = saved_case(ABD)
    seed = hunt(ABD, seeds=20, healthy=0, source=small.source).seed
    recording = record(Plan(mutant=ABD, source=small.source).case(seed))
    drawing = Drawing(recording, None, "")
    assert len(drawing.operations) < 24 < 200 < len(recording.operations)
    assert any(each.violates and each.words.startswith("get") for each in drawing.operations)


@pytest.mark.soak
def test_timing_bug_shrinks_from_ordinary_seed() -> None:
    """Seed 110 is the first ordinary seed that finds the bug: five nodes with precisely timed crashes."""
    case = without_server_switches(Plan(protocol="abd", source=saved_case(ABD).source).case(110))
    small = shrink(replace(case, mutant=ABD)).case
    assert small.settings.steady
    assert len(small.faults) + len(small.delays) <= 3
    assert len(small.operations) <= 6
