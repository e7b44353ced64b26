"""The output and diagrams of `comity lab` match its documentation, and errors take one line."""

import json
import re
from pathlib import Path

import pytest

from comity.cli.main import main

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/learning/laboratory.md").read_text()
SHOWN = dict(re.findall(r"^\$ comity lab (.+)\n([^`]+)```", PAGE, re.MULTILINE))
Capture = pytest.CaptureFixture[str]


def lab(capsys: Capture, words: str, *more: Path) -> tuple[object, str, str]:
    with pytest.raises(SystemExit) as ended:
        main(["lab", *words.split(), *map(str, more)])
    return ended.value.code, *capsys.readouterr()


@pytest.mark.parametrize(
    "words", ["generals", "two-phase", "clocks", "split-brain", pytest.param("flp", marks=pytest.mark.soak)]
)
def test_output_matches_docs(capsys: Capture, words: str) -> None:
    code, out, _ = lab(capsys, words)
    assert (code, out[: len(SHOWN[words])]) == (0, SHOWN[words])


@pytest.mark.parametrize(
    ("words", "name"),
    [("replay", "bivalent"), ("clocks --seed 2", "clocks"), ("split-brain --seed 5", "split-brain")],
)
def test_diagram_matches_docs(capsys: Capture, tmp_path: Path, words: str, name: str) -> None:
    lab(capsys, f"{words} --diagram", tmp_path / "new.svg")
    assert (tmp_path / "new.svg").read_bytes() == (ROOT / f"docs/images/lab-{name}.svg").read_bytes()


@pytest.mark.slow
def test_suggested_replay_has_witnesses_for_both_decisions(capsys: Capture) -> None:
    words = lab(capsys, "flp deterministic --steps 40 --seed 3")[1].partition("comity lab ")[2]
    report = json.loads(lab(capsys, f"{words} --json")[1])
    assert len(report["schedule"]) == 40
    assert [list(each["decisions"].values()) for each in report["witnesses"]] == [[0], [1]]


def test_exercise_template_fails_and_solution_passes(capsys: Capture, tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(PAGE.partition("```python\n")[2].partition("```")[0])
    for file, expected in ((tmp_path / "mine.py", (3, 1)), (ROOT / "examples/adversary.py", (0, 0))):
        code, out, _ = lab(capsys, "flp deterministic --steps 500 --json --adversary", file)
        assert (code, json.loads(out)[0]["decided"]) == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("", "has no function choose"),
        ("def choose(", "SyntaxError"),
        ("def choose(system):\n    return 1 / 0", "line 2: ZeroDivisionError"),
        ("def choose(system): return system.pending[0]._replace(message=None)", "not in system.pending"),
    ],
)
def test_faulty_adversary_is_rejected_with_reason(
    capsys: Capture, tmp_path: Path, source: str, expected: str
) -> None:
    (tmp_path / "mine.py").write_text(source)
    code, out, err = lab(capsys, "flp --adversary", tmp_path / "mine.py")
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert expected in err
