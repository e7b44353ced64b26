"""What counts as catching a mutant, and how its seed is recorded."""

import json

import msgspec
import pytest
from tools import mutant_seeds, provenance
from tools.docs import named_mutants

from comity.protocols.raft.core import RaftCore
from comity.simulator import campaign, mutants
from comity.simulator.campaign import hunt
from comity.simulator.errors import Violation
from comity.simulator.mutants import Mutant
from comity.simulator.mutants.crashes import CRASH, blame_crash, noting_crashes
from comity.simulator.mutants.mutation import always
from comity.simulator.simulation import Result
from comity.store.errors import CommandError
from comity_selftest import SUITE

NAME = "ack-before-fsync"
LOST_WRITE = Violation(kind="linearizability", detail="a write is lost")
CRASHED = Violation(kind=CRASH, detail="TypeError: stale")


def mutant_of(function):
    replacements = ((RaftCore, "take", function),)
    return Mutant(name="stale", wrong="", rule="", replacements=replacements, nodes=3, duration_ms=1000)


@pytest.mark.parametrize("function", [lambda core, now_ns: core.renamed, lambda core: None, always(None)])
def test_replacement_that_does_not_fit_the_code_is_not_caught(monkeypatch, function):
    monkeypatch.setitem(mutants.INCLUDED, "stale", mutant_of(function))
    hunted = hunt("stale", seeds=1, healthy=0)
    assert (hunted.seed, hunted.violation) == (None, None)
    assert hunted.crash.startswith(("AttributeError", "TypeError"))


@pytest.mark.parametrize(
    ("error", "kind"), [(AttributeError("renamed"), CRASH), (CommandError(b"ERR"), "linearizability")]
)
def test_swallowed_error_is_a_crash_unless_it_is_one_of_comity(error, kind):
    def fail():
        raise error

    crashes = []
    ((_, _, replacement),) = noting_crashes(mutant_of(fail), crashes).replacements
    with pytest.raises(type(error)):
        replacement()
    assert blame_crash(LOST_WRITE, crashes).kind == kind


@pytest.fixture
def outcomes(monkeypatch):
    """Replace the simulation by a table: (has the bug, seed) -> violation. Other runs pass."""
    table = {}
    required = {each.name: 0 for each in msgspec.structs.fields(Result) if each.required}

    def run_case(case):
        return Result(
            **required | {"seed": case.seed, "violation": table.get((bool(case.mutant), case.seed))}
        )

    monkeypatch.setattr(campaign, "run_case", run_case)
    return table


def test_search_goes_on_past_a_crash(outcomes):
    outcomes.update({(True, 0): CRASHED, (True, 2): LOST_WRITE})
    hunted = hunt(NAME, healthy=1)
    assert (hunted.seed, hunted.violation, hunted.seeds) == (2, LOST_WRITE, 3)
    assert not mutant_seeds.failure_of(hunted)


def test_violation_that_the_unchanged_code_has_too_catches_nothing(outcomes):
    outcomes.update({(True, 2): LOST_WRITE, (False, 2): LOST_WRITE})
    hunted = hunt(NAME, healthy=1)
    assert hunted.seed is None
    assert "seed 2 fails without the mutant" in mutant_seeds.failure_of(hunted)


@pytest.fixture
def scratch(monkeypatch, tmp_path):
    """Let `mutant_seeds` search five seeds in this process, and write to a temporary folder."""
    monkeypatch.setattr(mutant_seeds, "SEEDS", {"": tmp_path / "own.json", SUITE: tmp_path / "further.json"})
    monkeypatch.setattr(mutant_seeds, "PROGRESS", tmp_path / "progress.json")
    monkeypatch.setattr(named_mutants, "RECORD", tmp_path / "record.json")
    monkeypatch.setattr(provenance, "stamp", always({"commit": "first", "processor": "a processor"}))
    monkeypatch.setattr(mutant_seeds, "spread", lambda function, tasks, jobs: map(function, tasks))
    monkeypatch.setattr(mutant_seeds, "hunt", lambda name, **options: hunt(name, **{"seeds": 5} | options))


@pytest.mark.parametrize(
    ("recorded", "catching", "expected"), [(3, (1, 3), 3), (3, (1, 4), 1), (None, (2,), 2), (3, (), None)]
)
def test_refresh_replaces_only_a_stale_or_missing_seed(
    outcomes, monkeypatch, scratch, recorded, catching, expected
):
    before = {"gate-open": (7, "model"), "deleted": (0, "model")}
    before |= {} if recorded is None else {NAME: (recorded, LOST_WRITE.kind)}
    outcomes.update({(True, seed): LOST_WRITE for seed in catching})
    monkeypatch.setattr(mutant_seeds, "catching_seeds", always(before))
    assert mutant_seeds.main([NAME]) == (expected is None)
    after = {} if expected is None else {NAME: [expected, LOST_WRITE.kind]}
    assert json.loads(mutant_seeds.SEEDS[""].read_text()) == after
    assert json.loads(mutant_seeds.SEEDS[SUITE].read_text()) == {"gate-open": [7, "model"]}


@pytest.mark.parametrize("is_same_source", [True, False])
def test_complete_run_resumes_and_a_later_one_does_not_replace_its_results(
    monkeypatch, scratch, is_same_source
):
    names, searched = [NAME, "gate-open"], []
    seeds = iter([3, KeyboardInterrupt, *([] if is_same_source else [3]), None, 4])

    def search(name):
        searched.append(name)
        if (seed := next(seeds)) is KeyboardInterrupt:
            raise KeyboardInterrupt
        return campaign.MutantSearch(mutant=name, seed=seed, violation=seed and LOST_WRITE, seeds=5)

    monkeypatch.setattr(mutant_seeds, "all_mutants", lambda: [mutants.mutant_named(name) for name in names])
    monkeypatch.setattr(mutant_seeds, "search", search)
    monkeypatch.setattr(provenance, "is_current", always(is_same_source))
    with pytest.raises(KeyboardInterrupt):
        mutant_seeds.main([])
    assert not named_mutants.RECORD.exists()
    assert mutant_seeds.main([]) == 1
    assert searched.count(NAME) == (1 if is_same_source else 2)
    monkeypatch.setattr(provenance, "stamp", always({"commit": "second", "processor": "another"}))
    assert mutant_seeds.main(["gate-open"]) == 0
    record = named_mutants.read(named_mutants.RECORD)
    assert named_mutants.cell(record, names) == "1 of 2"
    assert named_mutants.summary(record, [*names, "new"]).splitlines() == [
        "The last complete `make mutants` (commit first; a processor) caught 1 of 2.",
        "Later runs of single mutants (second) caught 1 of 1.",
        "Each mutant was caught in its last run.",
        "Added since, and in no recorded run: 1.",
    ]
    assert named_mutants.summary(record | {"reruns": {}}, names).splitlines()[1:] == [
        "Missed in their last run: `gate-open`."
    ]
