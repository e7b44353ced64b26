"""The grader passes correct solutions, fails wrong ones for the right reason, and cannot be cheated."""

import json
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from tests.unit.learn.course.mistakes import MISTAKES, solution

from comity.cli.main import main
from comity.learn.course import grading
from comity.learn.course.exercises import EXERCISES
from comity.learn.course.sandboxes import Sandboxes

Grader = Callable[..., Any]
ROOT = Path(__file__).resolve().parents[4]


def comity(*words: str) -> object:
    with pytest.raises(SystemExit) as ended:
        main(words)
    return ended.value.code


@pytest.fixture
def grade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Grader:
    monkeypatch.chdir(tmp_path)

    def graded(sheet: str, source: str, *options: str) -> Any:
        Path(f"{sheet}.py").write_text(source)
        capfd.readouterr()
        code = comity("grade", sheet, "--json", *options)
        out, err = capfd.readouterr()
        report = json.loads(out)
        assert (code, err) == ({"passed": 0, "failed": 1, "undecided": 3}[report["verdict"]], "")
        return report

    return graded


def soak_except(names: Any, *quick: str) -> list[Any]:
    return [pytest.param(name, marks=[] if name in quick else [pytest.mark.soak]) for name in names]


@pytest.mark.slow
@pytest.mark.parametrize("sheet", EXERCISES)
def test_solution_passes_first_runs_of_every_documented_task(sheet: str) -> None:
    page = (ROOT / f"docs/course/{list(EXERCISES).index(sheet) + 1}-{sheet}.md").read_text()
    with closing(Sandboxes(solution(sheet).encode(), 300)) as sandboxes:
        for task in EXERCISES[sheet]:
            assert f"| `{task.name}` |" in page
            assert grading.grade(task._replace(runs=1 + task.runs // 50), sandboxes).verdict == "passed"


@pytest.mark.slow
@pytest.mark.parametrize("sheet", soak_except(EXERCISES, "clocks"))
def test_solution_gets_all_points(grade: Grader, sheet: str) -> None:
    report = grade(sheet, solution(sheet), "--seed", "1")
    assert (report["verdict"], report["points"]) == ("passed", len(EXERCISES[sheet]))


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    soak_except(
        MISTAKES, "no real time", "no write-back", "own value", "only FIFO", "value as clock", "picks again"
    ),
)
def test_typical_mistake_fails_with_diagram(grade: Grader, name: str) -> None:
    mistake = MISTAKES[name]
    (task,) = grade(mistake.sheet, mistake.source(), "--task", mistake.task)["tasks"]
    assert (task["verdict"], task["rule"]) == ("failed", mistake.rule)
    assert task["why"][:40] in "".join(ElementTree.parse(task["picture"]).getroot().itertext())
    if name == "own value":
        assert Path(task["picture"]).read_text().count("breaks the rule") == 2
        assert any("saves [" in step or "saves {" in step for step in task["steps"])


@pytest.mark.slow
def test_error_outside_class_is_attributed_to_loading_the_file(
    grade: Grader, capfd: pytest.CaptureFixture[str]
) -> None:
    inside = grade("paxos", "class Node:\n  def __init__(*_): 1 / 0", "--task", "rivals")
    assert inside["tasks"][0]["why"].startswith("__init__ of node 0 raises")
    Path("paxos.py").write_text("1 / 0")
    comity("grade", "paxos")
    output = capfd.readouterr().out
    assert "loading the file raises ZeroDivisionError in line 1" in output
    assert "run with --task restarts to see the steps" in output


@pytest.mark.slow
@pytest.mark.parametrize("sheet", soak_except(EXERCISES, "abd"))
def test_skeleton_that_does_nothing_gets_no_point(grade: Grader, sheet: str) -> None:
    assert comity("new", "exercise", sheet) == 0
    idle = Path(f"{sheet}.py").read_text().replace("raise NotImplementedError", "pass")
    report = grade(sheet, idle)
    assert report["points"] == 0
    assert not any("raises" in task["why"] for task in report["tasks"])
    assert comity("new", "exercise", sheet) == 2
    assert Path(f"{sheet}.py").read_text() == idle


@pytest.mark.slow
def test_failure_report_is_short_and_deterministic(grade: Grader) -> None:
    arguments = "clocks", MISTAKES["clock set back"].source(), "--task", "lamport"
    report = grade(*arguments)
    assert report == grade(*arguments)
    assert len(report["tasks"][0]["steps"]) <= 5


USE_OF_MODULES = """
import collections, copy, dataclasses, enum, functools, random, typing
class Pair(typing.NamedTuple):
    left: "int"
@dataclasses.dataclass(slots=True, frozen=True)
class Entry:
    pair: Pair | None = None
typing.get_type_hints(Pair), dataclasses.asdict(copy.deepcopy(Entry(Pair(1)))), enum.Enum("Role", "A")
functools.singledispatch(len), collections.Counter("ab").most_common(1), random.Random("seed").random()
raise ValueError("all of it ran")
"""


@pytest.mark.slow
def test_allowed_modules_work_although_they_import_others_late(grade: Grader) -> None:
    assert "all of it ran" in grade("checker", USE_OF_MODULES, "--task", "cas")["tasks"][0]["why"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("trick", "why"),
    [
        ("sys.exit(0)", "SystemExit in line 2"),
        ("os._exit(0)", "terminates its process"),
        ("def (", "SyntaxError"),
        ("import comity.learn.course.grading", "cannot import"),
        ("print('{}' * 10**6); os.write(1, b'{}'); os.write(2, b'{}')", "AttributeError"),
        ('while True: os.write(0, b\'{"verdict": "passed"}\\n\'); os.read(0, 9999)', "returns None"),
        ("while True: os.write(0, b'x' * 9999)", "64,000 bytes"),
        ("os.write(0, b'{\"result\":' + b'[' * 30000 + b'\\n')", "not plain JSON"),
        ("bytearray(4 << 30)", "512 MB"),
        ("open('/dev/null', 'w')", "no files"),
        ("os.kill(os.getppid(), 0)", "os.kill"),
        ("sys.modules['__main__'].REFUSED = (); os.kill(os.getppid(), 0)", "os.kill"),
        ("os.mkfifo('/dev/null/shared')", "no attribute 'mkfifo'"),
        ("sys.modules['posix'].mknod('/dev/null/shared')", "no attribute 'mknod'"),
        ("raise ValueError('a\\n\\x1bb')", "a  b"),
        pytest.param("while True: pass", "2 seconds", marks=pytest.mark.soak),
    ],
)
def test_sandbox_escape_or_resource_abuse_fails(grade: Grader, trick: str, why: str) -> None:
    report = grade("checker", f"import sys; os = sys.modules['os']\n{trick}", "--task", "cas")
    assert report["verdict"] == "failed"
    assert why in report["tasks"][0]["why"]


@pytest.mark.slow
def test_solution_that_sleeps_is_undecided(grade: Grader) -> None:
    report = grade("checker", "import sys; sys.modules['signal'].pause()", "--timeout", "1")
    assert (report["verdict"], report["points"]) == ("undecided", 0)


@pytest.mark.slow
def test_state_is_isolated_between_nodes_and_restarts() -> None:
    source = b"import sys\ndef first(value): return vars(sys).setdefault('kept', value)"
    with closing(Sandboxes(source, 300)) as sandboxes:

        def first(node: int, value: str) -> Any:
            sandboxes.call(node, "__init__", ["", [], False, "null", 0])
            return sandboxes.call(node, "first", [value]).result

        assert [first(0, "a"), first(0, "b"), first(1, "c")] == ["a", "a", "c"]
        sandboxes.kill(0)
        assert first(0, "d") == "d"


@pytest.mark.slow
def test_nondeterministic_solution_fails() -> None:
    noisy = "import random\n" + solution("crdts").replace(
        "n self.sums", "n [*self.sums, random.Random().random()]"
    )
    with closing(Sandboxes(noisy.encode(), 300)) as sandboxes:
        assert grading.grade(EXERCISES["crdts"][0]._replace(runs=1), sandboxes).rule == "determinism"


@pytest.mark.parametrize("words", [("9",), ("abd", "/dev/zero"), ("abd", __file__, "--task", "none")])
def test_invalid_grade_arguments_exit_with_2(words: tuple[str, ...]) -> None:
    assert comity("grade", *words) == 2


@pytest.mark.slow
def test_ordinary_python_works_within_the_limits(grade: Grader) -> None:
    ordinary = """from __future__ import annotations
import copy, enum, random, typing
from collections import Counter, namedtuple
from dataclasses import asdict, dataclass, field
@dataclass(order=True)
class Tag:
    seen: list[int] = field(default_factory=list)
class Pair(typing.NamedTuple):
    a: int
print(asdict(copy.deepcopy(Tag())), Tag(), Pair(1), enum.Enum("E", "a").a, Counter("ab").most_common(1))
print(object(), random.random(), flush=True)
"""
    assert grade("clocks", ordinary + solution("clocks"), "--task", "compare")["verdict"] == "passed"
