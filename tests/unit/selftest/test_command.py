"""`python -m comity_selftest` adds workloads, checks and mutants to `comity simulate`."""

import json
from typing import Any

import pytest

from comity.chaos import exit_codes
from comity.simulator import campaign
from comity.simulator.workload_table import options_among
from comity_selftest.command import main
from comity_selftest.model.search import Undecided
from comity_selftest.rounds import simulation as rounds
from comity_selftest.table import WORKLOADS


def run(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str]:
    with pytest.raises(SystemExit) as ended:
        main(words)
    return int(str(ended.value.code)), capsys.readouterr().out


@pytest.mark.slow
def test_worker_finds_what_only_the_self_tests_check_and_the_printed_command_replays_it(capsys, tmp_path):
    options = ("--seeds", "1", "--no-shrink", "--out", str(tmp_path), "--json")
    code, output = run(capsys, "--mutant", "leader-ignores-its-quorum", *options)
    (failure,) = json.loads(output)["failures"]
    assert (code, failure["kind"]) == (exit_codes.BROKEN, "unexplained")
    assert failure["replay"] == f"python -m comity_selftest --replay {failure['case']}"
    assert "VIOLATION of unexplained" in run(capsys, "--replay", failure["case"])[1]


@pytest.mark.slow
def test_undecided_seed_is_named_with_its_round_and_has_not_passed(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def give_up_in_first_round(_model: Any, history: Any) -> None:
        if not history.at_ms:
            raise Undecided

    monkeypatch.setattr(rounds, "find_fault", give_up_in_first_round)
    monkeypatch.setattr(campaign, "spread", lambda function, tasks, **_: map(function, tasks))
    others = [f"--no-{name}" for name in options_among(WORKLOADS) if name != "generated"]
    for seeds in (("--seed", "0"), ("--seeds", "1", "--jobs", "1")):
        code, output = run(capsys, *seeds, "--seconds", "1", "--nodes", "3", *others)
        assert code == exit_codes.UNDECIDED
        assert "seed 0 is undecided: the search reached its limit in generated round 1" in output
    assert "0 passed, 0 failed, 0 lost, 0 not run, 1 undecided" in output
    assert "0 of 1" in output


@pytest.mark.parametrize("words", ["--search --lookalikes", "--change-feed --all", "--load --crowd"])
def test_conflict_names_both_options_as_they_were_typed(words, capsys) -> None:
    code, output = run(capsys, *words.split(), "--seeds", "0", "--json")
    assert code == 2
    assert all(word in output for word in words.split())


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "given", ["--no-load --no-queues", "", "--no-generated", "--crowd", "--mixed", "--search"]
)
def test_printed_options_select_the_same_campaign(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, given: str
) -> None:
    asked = []
    monkeypatch.setattr(campaign, "campaigns", lambda plans, seeds, **_: asked.append((plans, seeds)) or ())
    _, output = run(capsys, "--start-seed", "7", "--seeds", "2", "--json", *given.split())
    run(capsys, *json.loads(output)["options"].split())
    assert asked[0] == asked[1]
