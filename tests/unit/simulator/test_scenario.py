"""Scenario options of the simulator: fault selection, topologies and schedule files."""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.support.diagrams import ABD, CASES, ROOT, saved_case

from comity.cli.main import main
from comity.cli.simulate_options import ScenarioOptions
from comity.simulator import schedule_text
from comity.simulator.campaign import Plan, run_seed
from comity.simulator.diagrams.recording import record
from comity.simulator.generate import run_case
from comity.simulator.scenario import FAMILIES, SELECTABLE_FAULT_KINDS
from comity.simulator.settings import Case

PLAN = Plan(nodes=0, per_second=1)
COMMANDS = {"set": "set", "get": "get"}


def cases(**options: str) -> list[Case]:
    return list(map(ScenarioOptions(**options).apply_to(PLAN).case, range(30)))


def test_every_kind_of_fault_is_in_one_family() -> None:
    assert all(sum(kind in family for family in FAMILIES.values()) == 1 for kind in SELECTABLE_FAULT_KINDS)


def test_only_selected_fault_kinds_are_injected() -> None:
    chosen = cases(faults="crash,partition", without="flap")
    wanted = {*FAMILIES["crash"], *FAMILIES["partition"]} & set(SELECTABLE_FAULT_KINDS) - {"flap"}
    assert {fault.kind for case in chosen for fault in case.faults} == wanted
    assert all(case.faults for case in chosen)
    assert all(case.settings.loss and not case.faults for case in cases(faults="loss"))


def test_faults_none_disables_all_faults() -> None:
    for case in cases(faults="none"):
        of = case.settings
        assert not any((case.faults, of.loss, of.duplicate, of.reorder, of.drift_ppm, of.earlier))


def test_excluding_fault_kind_leaves_rest_of_case_unchanged() -> None:
    usual = cases()
    spared = [
        replace(case, faults=tuple(each for each in case.faults if each.kind != "rot")) for case in usual
    ]
    assert cases(without="rot") == spared != usual


@pytest.mark.slow
def test_frame_latency_follows_topology() -> None:
    case = (
        ScenarioOptions(faults="none", topology="three-regions")
        .apply_to(replace(PLAN, duration_ms=1000))
        .case(0)
    )
    over_the_ocean = [each for each in record(case).frames if {each.source, each.target} == {1, 3}]
    assert case.nodes == 3
    assert min(each.arrival_ns - each.sent_ns for each in over_the_ocean) // 1_000_000 == 43


@pytest.mark.slow
def test_example_schedule_fails_only_with_its_mutant() -> None:
    options = ScenarioOptions(schedule=str(CASES / "new-then-old.story"))
    case = options.apply_to(Plan(protocol="abd", source=saved_case(ABD).source, nodes=0)).case(7)
    sound, broken = run_case(case), record(replace(case, mutant=ABD))
    assert sound.violation is None
    assert broken.result.faults == {"isolate": 1, "loss of Store": 2}
    reads = [(each.node, each.answer, each.violates) for each in broken.operations[1:3]]
    assert reads == [(1, "new", False), (3, "nothing", True)]


@pytest.mark.slow
def test_documented_schedule_lines_round_trip_and_cover_every_fault(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "reference" / "schedules.md").read_text()
    lines = re.findall(r"^    ((?:at|from) .*)$", page, re.MULTILINE)
    for line in lines:
        read = schedule_text.read(line, 5, COMMANDS)
        case = Case(seed=0, faults=(*read.faults,), delays=(*read.delays,), operations=(*read.operations,))
        assert schedule_text.describe_case(case) == [line]
    (tmp_path / "all").write_text("\n".join(lines))
    result = run_case(ScenarioOptions(schedule=str(tmp_path / "all")).apply_to(PLAN).case(0))
    assert result.violation is None
    assert {name.split()[0] for name in result.faults} == {
        *schedule_text.FAULT_TEMPLATES,
        *schedule_text.DELAY_TEMPLATES,
    }


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("# nothing", "has no events"),
        ("\nat 5 ms node 1 crash for 2 s", "line 2.*form is 'at 100 ms node 1 crashes for 2 s'"),
        ("at 5 ms node 4 restarts", "node IDs must be 1 to 3"),
        ("at 5 ms node 1 cannot reach node 1 for 1 s", "must not repeat"),
        ("at 5 ms node 3 restarts\nthere are 2 nodes", "before all events"),
        ("at 601 s node 1 restarts", "within 600 s"),
        ("at 5 ms node 1 pauses for 0.5 ms", "whole number of milliseconds"),
        ("from 1 s to 2 s a sync at node 1 takes until 30 ms", "is before the start time"),
        ("at 1 s client 1 asks node 1: set x", "set KEY VALUE, get KEY"),
        (2 * "at 1 s client 1 asks node 1: set x 1\n", "use a unique value"),
    ],
)
def test_invalid_schedule_is_rejected_with_reason(text: str, message: str) -> None:
    with pytest.raises(schedule_text.ScheduleError, match=message):
        schedule_text.read(text, 3, COMMANDS)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--faults fire", "unknown fault 'fire'"),
        ("--faults rot --without disk", "no fault in --faults rot applies"),
        (
            "--faults membership --replication quorum",
            "applies to quorum (membership faults apply to raft only)",
        ),
        ("--topology moon", "unknown topology"),
        ("--schedule nowhere.story", "nowhere.story: No such file"),
        ("--schedule any --faults crash", "--schedule cannot be combined with --faults"),
        ("--without rot --mutants", "--without cannot be combined with --mutants"),
    ],
)
def test_invalid_scenario_options_are_rejected(
    words: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["simulate", *words.split()])
    assert message in capsys.readouterr().err


@pytest.mark.slow
def test_wide_area_run_settles_and_is_unaffected_by_recording() -> None:
    plan = Plan(protocol="paxos", nodes=0, duration_ms=2000, per_second=15)
    plan = ScenarioOptions(topology="five-regions", faults="crash").apply_to(plan)
    alone = run_case(plan.case(2))
    assert (alone.violation, alone.simulated_ms < 20_000) == (None, True)
    assert alone.trace_hash == run_seed(plan, 2)[0].trace_hash == record(plan.case(2)).result.trace_hash
