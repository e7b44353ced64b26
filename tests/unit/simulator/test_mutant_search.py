"""What counts as catching a mutant, and how its seed is recorded."""

import json

import msgspec
import pytest
from tools import mutant_seeds

from comity.protocols.raft.core import RaftCore
from comity.simulator import campaign, mutants
from comity.simulator.campaign import hunt
from comity.simulator.errors import Violation
from comity.simulator.mutants import Mutant
from comity.simulator.mutants.crashes import CRASH, blame_crash, noting_crashes
from comity.simulator.mutants.mutation import always
from comity.simulator.simulation import Result
from comity.store.errors import CommandError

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


@pytest.mark.parametrize(
    ("recorded", "catching", "expected"), [(3, (1, 3), 3), (3, (1, 4), 1), (None, (2,), 2), (3, (), None)]
)
def test_refresh_replaces_only_a_stale_or_missing_seed(
    outcomes, monkeypatch, tmp_path, recorded, catching, expected
):
    before = {"gate-open": (7, "model"), "deleted": (0, "model")}
    before |= {} if recorded is None else {NAME: (recorded, LOST_WRITE.kind)}
    outcomes.update({(True, seed): LOST_WRITE for seed in catching})
    monkeypatch.setattr(mutant_seeds, "SEEDS", tmp_path / "seeds.json")
    monkeypatch.setattr(mutant_seeds, "catching_seeds", always(before))
    monkeypatch.setattr(mutant_seeds, "spread", lambda function, tasks, jobs: map(function, tasks))
    monkeypatch.setattr(mutant_seeds, "hunt", lambda name, **options: hunt(name, **{"seeds": 5} | options))
    assert mutant_seeds.main([NAME]) == (expected is None)
    after = {} if expected is None else {NAME: [expected, LOST_WRITE.kind]}
    assert json.loads(mutant_seeds.SEEDS.read_text()) == {"gate-open": [7, "model"], **after}
