"""A failing seed shrinks to a small case file that reproduces the failure in any process."""

import json
from pathlib import Path

import msgspec
import pytest

from comity.checkers import Status, analyse, read_history
from comity.cli.main import main
from comity.simulator.campaign import Plan, hunt
from comity.simulator.errors import Violation
from comity.simulator.generate import run_case
from comity.simulator.settings import decode_case, encode_case
from comity.simulator.shrinking.shrinker import NotFailing, minimise, shrink

MUTANT = "commits-alone"


@pytest.mark.slow
def test_failure_is_caught_shrunk_saved_and_replayed(tmp_path: Path) -> None:
    hunted = hunt(MUTANT, seeds=20, healthy=1)
    assert hunted.seed is not None
    assert hunted.violation is not None
    assert not hunted.healthy
    case = Plan(mutant=MUTANT).case(hunted.seed)

    small = shrink(case, runs=25)
    assert small.violation.kind == hunted.violation.kind
    assert len(small.case.faults) <= len(case.faults)
    assert len(small.case.operations) < len(case.operations)

    path = tmp_path / "case.json"
    path.write_bytes(encode_case(small.case))
    replayed = run_case(decode_case(path.read_bytes()))
    assert replayed.violation == small.violation
    assert replayed.trace_hash == small.trace_hash

    again = shrink(case, runs=25)
    assert again == small, "shrinking is deterministic"


def test_case_that_passes_cannot_be_shrunk() -> None:
    with pytest.raises(NotFailing, match="seed 1 does not fail"):
        shrink(Plan(nodes=3, duration_ms=500).case(1), runs=3)


def test_shrinking_keeps_enough_nodes_for_the_replicas() -> None:
    case = Plan(protocol="chain", duration_ms=500).case(1)
    case = msgspec.structs.replace(case, settings=msgspec.structs.replace(case.settings, replicas=3))
    failed = run_case(msgspec.structs.replace(case, operations=(), faults=()))
    broken = msgspec.structs.replace(failed, violation=Violation(kind="liveness", detail="", time_ms=0))
    assert shrink(case, runs=50, run=lambda *_: broken).case.nodes == 3


@pytest.mark.slow
def test_simulate_command_saves_draws_and_replays_failure(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    mutant = "confirms-deposed-leader"
    with pytest.raises(SystemExit) as ended:
        main([*f"simulate --mutant {mutant} --seed 0 --no-shrink --json --out".split(), str(tmp_path)])
    assert ended.value.code == 1
    found = json.loads(capsys.readouterr().out)
    assert found["violation"]["kind"] == "linearizability"
    assert Path(found["diagram"]).read_text().startswith("<svg")
    with pytest.raises(SystemExit) as ended:
        main(["simulate", "--replay", found["case"], "--json"])
    assert ended.value.code == 1
    replayed = json.loads(capsys.readouterr().out)
    assert replayed["trace_hash"] == found["trace_hash"]
    assert replayed["violation"] == found["violation"]
    seen = read_history(found["history of linearizable clients"])
    assert {o.f for o in seen.operations} & {"GET", "SET"}
    assert analyse(seen, "kv").status is Status.VIOLATION


@pytest.mark.parametrize(
    ("needed", "tried_at_most"), [(set(), 1), ({3}, 20), ({0, 19}, 80), (set(range(20)), 80)]
)
def test_delta_debugging_keeps_only_required_items(needed: set[int], tried_at_most: int) -> None:
    tried = 0

    def fails(items: object) -> bool:
        nonlocal tried
        tried += 1
        assert isinstance(items, list)
        return needed <= set(items)

    assert set(minimise(list(range(20)), fails)) == needed
    assert tried <= tried_at_most
