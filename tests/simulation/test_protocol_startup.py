"""`comity simulate` reports a protocol that cannot be started, with the cause, and runs no campaign."""

import json
from pathlib import Path

import pytest

from comity.chaos import exit_codes
from comity.cli.main import main
from comity.simulator import campaign

EXAMPLES = Path(__file__).parents[2] / "examples" / "protocols"
CORES = {"abd": "registers", "viewstamped": "log"}

PRELUDE = """
import msgspec as _msgspec
from comity.replica import REASON_INVALID, Refused, Reply
from comity.replica.sim_profiles import SimProfile

class Broken(PROTOCOL.build):
    {body}

PROTOCOL = _msgspec.structs.replace(PROTOCOL, build={build}, promise=None)
TRIALS = (SimProfile(options={options}),)
"""
REJECT = "self.effects.reply.append(Reply(request, Refused(REASON_INVALID, 'read only')))"

FAULTS = {
    "constructor raises": (
        {"body": "def __init__(self, *given): raise KeyError('peers')"},
        "its core could not be built: KeyError in line LINE of own.py: 'peers'",
    ),
    "constructor asserts": (
        {"body": "def __init__(self, *given): assert not given"},
        "AssertionError in line",
    ),
    "constructor exits": ({"body": "def __init__(self, *given): raise SystemExit(1)"}, "SystemExit in line"),
    "constructor has other parameters": ({"body": "def __init__(self): ..."}, "takes 1 positional argument"),
    "start asserts": ({"body": "def start(self, now_ns): assert False, 'too early'"}, "own.py: too early"),
    "helper is missing": ({"body": "def take(self, now_ns): self.flush_all()"}, "no attribute 'flush_all'"),
    "build returns nothing": ({"build": "lambda *given: None"}, "build returned a NoneType, which lacks"),
    "option is unknown": ({"options": "{'speed': 1}"}, "has no option 'speed'"),
    "first write is never answered": (
        {"body": "def execute(self, *given): ...\n    def propose(self, *given): ..."},
        "the keyspace was not created: its ",
    ),
}


@pytest.fixture(autouse=True)
def _no_campaign(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("campaigns", "hunts"):
        monkeypatch.setattr(campaign, name, lambda *_, **__: pytest.fail("the campaign was started"))


def write_protocol(example, body="pass", build="Broken", options="{}"):
    """Write own.py and return the number of the line that has `body`."""
    text = (EXAMPLES / f"{example}.py").read_text() + PRELUDE.format(body=body, build=build, options=options)
    Path("own.py").write_text(text)
    return text[: text.index("class Broken")].count("\n") + 2


def simulate(words):
    with pytest.raises(SystemExit) as ended:
        main(["simulate", "--protocol", "own.py", *words.split()])
    return ended.value.code


@pytest.mark.parametrize("example", CORES, ids=CORES.values())
@pytest.mark.parametrize("fault", FAULTS)
def test_protocol_that_cannot_start_is_reported_with_its_cause(example, fault, capsys):
    parts, cause = FAULTS[fault]
    line = write_protocol(example, **parts)
    assert simulate("--nodes 1 --seeds 1000 --start-seed 5") == exit_codes.UNUSABLE
    output = capsys.readouterr()
    assert output.err.startswith(f"comity simulate: own.py: protocol {example} cannot be started (seed 5): ")
    assert cause.replace("LINE", str(line)) in output.err
    assert (output.out, Path("results").exists()) == ("", False)


def test_protocol_that_rejects_its_first_write_is_reported_with_its_own_error(capsys):
    write_protocol("abd", f"def execute(self, now_ns, request, operation): {REJECT}")
    assert simulate("--nodes 1") == exit_codes.UNUSABLE
    assert "its first write failed: ERR read only" in capsys.readouterr().err


@pytest.mark.parametrize("words", ["--seed 3", "--mutants", "--mutant abd-no-write-back"])
def test_startup_failure_is_reported_as_json_in_every_mode(words, capsys):
    write_protocol("abd", "def __init__(self, *given): raise KeyError('peers')")
    assert simulate(f"{words} --json") == exit_codes.UNUSABLE
    output = json.loads(capsys.readouterr().out)
    assert (output["status"], "cannot be started" in output["reason"]) == ("unusable", True)


def test_broken_invariant_during_startup_is_still_a_violation(capsys):
    write_protocol("abd", "def check(self): assert False, 'two copies differ'")
    assert simulate("--nodes 1 --seed 0 --seconds 0.5 --no-shrink") == exit_codes.BROKEN
    assert "VIOLATION of invariant" in capsys.readouterr().out
