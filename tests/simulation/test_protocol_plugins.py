"""Protocol plugins: loading them, simulating them, and reporting their errors by line number."""

import json
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from comity.cli.main import main
from comity.protocols import load
from comity.protocols.plugins import read, with_outside
from comity.simulator.campaign import Plan, hunt
from comity.simulator.generate import mutant_case, run_case
from comity.simulator.mutants import mutant_named
from comity.simulator.plugins import include

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples" / "protocols"
ABD = (EXAMPLES / "abd.py").read_text()
Captured = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def comity(words: str) -> object:
    with pytest.raises(SystemExit) as ended:
        main(words.split())
    return ended.value.code


@pytest.mark.parametrize("name", ["abd", "viewstamped"])
def test_example_fails_only_with_its_mutant(name: str) -> None:
    source = str(EXAMPLES / f"{name}.py")
    mutant = include(source).mutants[0]
    hunted = hunt(mutant, source=source, healthy=0)
    assert hunted.seed is not None
    assert hunted.violation is not None
    assert hunted.violation.kind != "exception"
    assert run_case(Plan(mutant=mutant, source=source, bug=False).case(hunted.seed)).violation is None
    assert name not in load()


@pytest.mark.parametrize("workload", ["", "generated", "crowd"])
def test_mutant_of_an_external_protocol_gets_no_strict_case(workload: str) -> None:
    mutant = mutant_named(include(str(EXAMPLES / "viewstamped.py")).mutants[0])
    assert not mutant_case(replace(mutant, workload=workload), 0).is_strict


@pytest.mark.parametrize("name", ["abd", "viewstamped"])
def test_explain_describes_example_guarantees(name: str, capsys: Captured) -> None:
    assert comity(f"explain --protocol {EXAMPLES / name}.py --replication {name} --details") == 0
    assert "waits for a majority" in " ".join(capsys.readouterr().out.split())


@pytest.mark.soak
@pytest.mark.parametrize("name", ["abd", "viewstamped"])
def test_example_passes_300_seeds(name: str) -> None:
    assert comity(f"simulate --protocol {EXAMPLES / name}.py --seeds 300") == 0


@pytest.mark.parametrize("contract", ["--log", "--registers"])
def test_generated_protocol_passes_its_generated_tests(contract: str) -> None:
    assert comity(f"new protocol my-own {contract}") == 0
    assert include("my-own.py").mutants
    tests = runpy.run_path("test_my-own.py")
    tests["test_it_keeps_its_promise_under_faults"]()
    tests["test_every_planted_bug_is_found"]()


def test_protocol_guide_code_runs() -> None:
    assert comity("new protocol relay") == 0
    guide = (ROOT / "docs" / "verifying" / "writing-a-protocol.md").read_text()
    (block,) = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)
    exec(block, {})


@pytest.mark.parametrize("name", ["mine", "raft", "../up", "json"])
def test_new_protocol_rejects_invalid_or_taken_name(name: str) -> None:
    Path("test_mine.py").write_text("precious")
    assert comity(f"new protocol {name}") == 2
    assert [path.read_text() for path in Path().iterdir()] == ["precious"]


def test_package_and_entry_point_plugins_load_their_mutants(monkeypatch: pytest.MonkeyPatch) -> None:
    core, word, mutants = ABD.partition("MUTANTS")
    for name, text in {
        "packaged/core.py": core,
        "packaged/__init__.py": "from .core import PROTOCOL",
        "packaged/mutants.py": f"from .core import *\n{word}{mutants}",
        "packaged-1.dist-info/METADATA": "Name: packaged\nVersion: 1",
        "packaged-1.dist-info/entry_points.txt": "[comity.protocols]\nours = packaged\nbroken = not_there",
    }.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    assert "abd-no-write-back" in include("./packaged").mutants
    monkeypatch.syspath_prepend(Path.cwd())
    assert "abd-no-write-back" in include("ours").mutants
    protocols, errors = with_outside(["broken", "ours", "./packaged"])
    assert protocols["abd"] is read("ours").protocol
    assert [error.partition(":")[0] for error in errors] == ["broken", "./packaged"]


BROKEN_PLUGINS = {
    "SyntaxError in line 2 of own.py": "\ndef (",
    "ZeroDivisionError in line 3 of own.py": "\n\n1 / 0",
    "SystemExit in line 1": "raise SystemExit",
    "must set PROTOCOL": "",
    "already has a protocol named 'raft'": ABD.replace('name="abd"', 'name="raft"'),
    "'quorum-eventual' is already": ABD.replace('name="abd"', 'name="quorum-eventual"'),
    "does not define wake": ABD.replace("def wake", "def woke"),
    "TRIALS must be a tuple of SimProfile": ABD + "TRIALS = SimProfile()",
    "two mutants": ABD + "MUTANTS *= 2",
    "writeback, which Abd lacks": ABD.replace('"write_back"', '"writeback"'),
    "declares no MUTANTS": ABD + "del MUTANTS",
}


@pytest.mark.parametrize("message", BROKEN_PLUGINS)
def test_plugin_error_is_reported_in_one_line(message: str, capsys: Captured) -> None:
    Path("own.py").write_text(BROKEN_PLUGINS[message])
    assert comity("simulate --protocol own.py --mutants") == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("comity simulate: own.py")
    assert message in line


def test_protocol_option_accepts_built_in_name(capsys: Captured) -> None:
    assert comity("simulate --protocol chain --seed 1 --seconds 0.5 --nodes 1") == 0
    assert capsys.readouterr().out.startswith("chain, seed 1")


@pytest.mark.soak
def test_workers_and_saved_cases_resolve_plugin_path(capsys: Captured) -> None:
    Path("own.py").write_text(ABD.replace("copy.tag > self", "copy.tag < self"))
    words = "simulate --protocol own.py --seeds 2 --jobs 2 --nodes 1 --seconds 0.5 --no-shrink --json"
    command = [sys.executable, "-m", "comity", *words.split()]
    case = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)["failures"][0]["case"]
    assert comity(f"simulate --replay {case}") == 1
    Path("mended.py").write_text(ABD)
    assert comity(f"simulate --replay {case} --protocol mended.py") == 0
    Path(case).write_text(Path(case).read_text().replace("own.py", "gone.py"))
    assert comity(f"simulate --replay {case}") == 2
    assert "pass --protocol with the current path" in capsys.readouterr().err
