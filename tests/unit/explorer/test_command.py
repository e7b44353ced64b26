"""`comity explore` on built-in models, model files and real protocol implementations."""

import gc
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from comity.cli.main import main
from comity.explorer import Bounds, explore
from comity.explorer.models.synod import Synod

ROOT = Path(__file__).parents[3]
ABD = ROOT / "examples/protocols/abd.py"
Run = Callable[[str], tuple[object, Any]]
SHORTEST = [
    ("no-write-back", 9),
    pytest.param("builds-on-any-vote --crashes 0", 13, marks=pytest.mark.all_mutants),
    ("forgets-promise --operations 2", 11),
    pytest.param("reuses-ballot", 12, marks=pytest.mark.all_mutants),
    ("counts-twice", 11),
    ("forgets-vote", 7),
    ("aborts-when-prepared", 5),
]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    # Each search begins with a full collection, which would walk all that earlier tests have left or thawed.
    gc.collect()
    gc.freeze()

    def ran(text: str) -> tuple[object, Any]:
        with pytest.raises(SystemExit) as ended:
            main(["explore", "--memory", "100000", *text.split()])
        out, err = capsys.readouterr()
        return ended.value.code, json.loads(out)[0] if "--json" in text else out + err

    return ran


@pytest.mark.slow
@pytest.mark.parametrize("how", ["", pytest.param("--no-symmetry --no-reduction", marks=pytest.mark.soak)])
@pytest.mark.parametrize(("mutant", "steps"), SHORTEST)
def test_each_mutant_has_a_shortest_counterexample(run: Run, mutant: str, steps: int, how: str) -> None:
    code, found = run(f"--mutant {mutant} {how} --json")
    lines = found["counterexample"]
    assert (code, len(lines)) == (1, steps)
    for at, line in enumerate(lines):
        assert not line["sent_in"] or lines[:at][line["sent_in"] - 1]["node"] == line["sender"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "text", ["--operations 2", pytest.param("--nodes 3 --operations 3 --depth 40", marks=pytest.mark.soak)]
)
def test_all_unmutated_models_hold(run: Run, text: str) -> None:
    code, out = run(text)
    assert (code, out.count("HELD in every execution")) == (0, 4)


@pytest.mark.slow
def test_paxos_roles_hold_with_duplicates_restarts_and_rejections() -> None:
    model = Synod()
    model.sends_rejections = True
    assert explore(model, Bounds(operations=2, crashes=1, duplicates=1)).verdict == "held"


def test_model_may_name_a_type_that_is_imported_only_for_type_checkers() -> None:
    class Annotated(Synod):
        def latest(self, votes: OnlyForTypeCheckers) -> Any:  # noqa: F821
            return super().latest(votes)

    assert explore(Annotated(), Bounds(operations=1, crashes=0)).verdict == "held"


@pytest.mark.slow
def test_each_reduction_lowers_state_count(run: Run) -> None:
    ways = ("", "--no-symmetry", "--no-symmetry --no-reduction")
    both, one, none = (run(f"election --timeouts 2 --json {way}")[1] for way in ways)
    assert 5 * both["states"] < one["states"] < none["states"]
    assert one["commuted"] > none["commuted"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["depth 6", "states 100", "seconds 0", "memory 1"])
def test_search_stopped_by_a_limit_is_undecided_and_names_it(run: Run, limit: str) -> None:
    code, out = run(f"--mutant forgets-vote --{limit}")
    assert code == 3
    assert "UNDECIDED: --{} stopped the search at {}".format(*limit.split()) in out


@pytest.mark.slow
def test_exactly_sufficient_depth_gives_a_verdict(run: Run) -> None:
    assert [run(f"commit --depth {depth}")[0] for depth in (5, 6)] == [3, 0]
    assert run("--mutant forgets-vote --depth 7")[0] == 1


def test_vacuous_search_exits_with_status_4(run: Run) -> None:
    assert run("election --timeouts 0")[0] == 4


@pytest.mark.slow
def test_a_mutant_that_survives_is_a_failure(run: Run) -> None:
    assert [run(f"election --mutants --crashes {crashes}")[0] for crashes in (0, 1)] == [1, 0]


@pytest.mark.slow
def test_example_in_guide_fails_as_documented_and_is_drawn(run: Run, tmp_path: Path) -> None:
    guide = (ROOT / "docs/verifying/model-checker.md").read_text()
    (tmp_path / "lock.py").write_text(re.findall(r"```python\n(.*?)```", guide, re.DOTALL)[0])
    assert run(f"{tmp_path}/lock.py")[0] == 0
    code, found = run(f"{tmp_path}/lock.py --duplicates 1 --diagram {tmp_path}/lock.svg --json")
    drawn = "".join(ElementTree.parse(tmp_path / "lock.svg").getroot().itertext())
    assert code == 1
    for text in (found["violation"], *(line["words"] for line in found["counterexample"])):
        assert text in drawn
        assert text in guide


@pytest.mark.slow
def test_misspelt_message_in_guide_is_reported_and_drawn(run: Run, tmp_path: Path) -> None:
    guide, file = (ROOT / "docs/verifying/model-checker.md").read_text(), tmp_path / "lock.py"
    source = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)[0].replace('== "token"', '== "tokn"')
    file.write_text(source)
    code, out = run(f"{file} --diagram {tmp_path}/lock.svg")
    assert code == 1
    assert "\n".join(out.strip().splitlines()[-4:]) in guide
    assert "no step is possible" in (tmp_path / "lock.svg").read_text()
    assert run(f"{file} --json")[1]["verdict"] == "deadlock"

    (file := tmp_path / "reach.py").write_text(source.replace("deadlock_free=True,", ""))
    code, found = run(f"{file} --json")
    assert (code, found["verdict"], found["ignored_kinds"]) == (1, "unreachable", ["token"])
    assert "UNREACHABLE within these bounds: the last node holds the lock" in run(str(file))[1]
    code, out = run(f"{file} --depth 0")
    assert (code, "unreachable" in out.lower()) == (3, False)

    (file := tmp_path / "plain.py").write_text(source + "Lock.spec = None")
    code, out = run(str(file))
    assert code == 4
    assert "  Message 'token' never changed a state nor caused a send.\n" in out


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("body", "code", "message"),
    [
        ("return [1]", 2, "[1] is mutable"),
        ("return self", 2, "is mutable"),
        ("pass", 2, "`receive` returned None"),
        ("return object()", 2, "is not deterministic"),
        ("return (", 2, "SyntaxError in line 7"),
        ("return 1 / 0", 1, "ZeroDivisionError in own.py, line 7"),
        ("raise KeyboardInterrupt", 130, "Ctrl-C stopped the search"),
        ("return A(1) if state == 0 else B(1) if type(state) is A else 1 / 0", 1, "BROKEN in 3 steps"),
    ],
)
def test_error_in_user_model_is_reported(
    run: Run, tmp_path: Path, body: str, code: int, message: str
) -> None:
    (tmp_path / "own.py").write_text(f"""from collections import namedtuple
from comity.explorer import Model
A, B = namedtuple("A", "x"), namedtuple("B", "x")
class Own(Model):
    def start(self, turn): return turn.broadcast("hello") or 0
    def receive(self, turn, state, sender, message):
        {body}
MODEL = Own()
""")
    ended, out = run(f"{tmp_path}/own.py --nodes 4")
    assert ended == code
    assert message in out


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("raft", "--replication NAME"),
        (str(ABD), "a core needs --protocol"),
        ("abd --mutant x", "available mutants: no-write-back"),
        ("abd --replication raft", "only one of"),
        ("--replication gossip", "comity simulate"),
        ("--replication quorum --option r=1 --option w=1", "is not linearizable"),
    ],
)
def test_unsupported_target_is_rejected(run: Run, text: str, message: str) -> None:
    code, out = run(text)
    assert code == 2
    assert message in out


@pytest.mark.slow
def test_crash_loses_unsynced_register_writes(run: Run, tmp_path: Path) -> None:
    (tmp_path / "hasty.py").write_text(ABD.read_text().replace("phase.turn <= self.disk.synced", "True"))
    options = "--nodes 1 --crashes 1 --timeouts 1 --json"
    assert run(f"--protocol {ABD} {options}")[0] == 0
    _, found = run(f"--protocol {tmp_path}/hasty.py {options}")
    assert [line["kind"] for line in found["counterexample"]] == ["request", "crash", "request"]


@pytest.mark.slow
def test_reply_from_before_restart_can_be_mistaken_for_a_new_one(run: Run, tmp_path: Path) -> None:
    skeleton = (ROOT / "src/comity/learn/skeletons/registers.py").read_text()
    (tmp_path / "right.py").write_text(skeleton)
    (tmp_path / "wrong.py").write_text(skeleton.replace('context.stream("life").word()', "self.node"))
    options = "--nodes 2 --crashes 1 --operations 3"
    assert [run(f"--protocol {tmp_path}/{name}.py {options}")[0] for name in ("right", "wrong")] == [0, 1]


@pytest.mark.slow
def test_raft_holds_and_its_mutant_does_not(run: Run) -> None:
    assert run("--replication raft --nodes 2 --operations 1")[0] == 0
    options = "--replication raft --nodes 1 --crashes 1 --timeouts 2"
    assert run(options)[0] == 0
    assert run(f"{options} --mutant own-ack-before-fsync")[0] == 1


@pytest.mark.soak
def test_abd_implementation_without_write_back_fails_in_as_few_steps_as_model(run: Run) -> None:
    assert len(run(f"--protocol {ABD} --mutants --operations 3 --clients 2 --json")[1]["counterexample"]) == 9


@pytest.mark.soak
def test_durable_sends_wait_for_fsync(run: Run, tmp_path: Path) -> None:
    (tmp_path / "hasty.py").write_text(ABD.read_text().replace("effects.send_durable", "effects.send"))
    codes = [run(f"--protocol {file} --crashes 1 --depth 13")[0] for file in (ABD, tmp_path / "hasty.py")]
    assert codes == [3, 1]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["paxos", "quorum", "chain", "primary-backup"])
def test_other_protocols_recover_from_a_crash(run: Run, name: str) -> None:
    assert run(f"--replication {name} --nodes 1 --crashes 1")[0] == 0


def test_surviving_mutant_suggests_larger_bounds(run: Run) -> None:
    assert "larger bounds" in run("election --mutants --crashes 0")[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "code", "message"),
    [("while True: pass", 3, "--seconds stopped"), ("raise SystemExit(0)", 2, "called exit")],
)
def test_step_that_loops_or_exits_neither_hangs_nor_passes(
    run: Run, tmp_path: Path, body: str, code: int, message: str
) -> None:
    (tmp_path / "stuck.py").write_text(
        "from comity.explorer.models.abd import MODEL\n"
        f"class Stuck(type(MODEL)):\n  def receive(*_):\n    {body}\nMODEL = Stuck()"
    )
    ended, out = run(f"{tmp_path}/stuck.py --seconds {0.1 if code == 3 else 60}")
    assert (ended, message in out) == (code, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "method",
    [
        "def check(self, states): assert sum(states.values()) < 2",
        "def start(self, turn): return turn.decide('leader', 0) or 0",
    ],
    ids=["invariant", "decision at start"],
)
def test_search_without_a_step_has_tested_nothing(run: Run, tmp_path: Path, method: str) -> None:
    (tmp_path / "idle.py").write_text(f"""from comity.explorer import Model
class Idle(Model):
    def start(self, turn): return 0
    def receive(self, turn, state, sender, message): return state
    def timers(self, state): return ["election"]
    def timeout(self, turn, state, timer): return turn.decide("leader", 1) or 1
    {method}
MODEL = Idle()
""")
    code, out = run(f"{tmp_path}/idle.py --timeouts 0")
    assert code == 4
    assert "no step is possible" in out
    assert "timeouts (--timeouts 0)" in out
    assert run(f"{tmp_path}/idle.py --timeouts 2")[0] == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("subject", "given"), [("commit", "--crashes 0"), ("--replication raft", "--nodes 1 --operations 1")]
)
def test_printed_options_name_every_bound_and_repeat_the_search(run: Run, subject: str, given: str) -> None:
    code, out = run(f"{subject} {given}")
    options = out.splitlines()[0].partition(": ")[2]
    assert code == 0
    assert all(f"--{name} " in options for name in Bounds._fields)
    assert "restarts (--crashes 0)" in out
    assert ("--option" in out, "no snapshots" in out) == ("raft" in subject,) * 2
    first, again = (run(f"{subject} {each} --json")[1] | {"seconds": 0} for each in (given, options))
    assert first == again
    assert all(line in out for line in first["assumptions"])
