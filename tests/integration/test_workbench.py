"""The workbench with real child processes, both correct and misbehaving."""

import fcntl
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from tests.support.waiting import until

from comity.cli.main import main
from comity.workbench import Bounds, Fault, Settings, Unusable, run

EXAMPLES = Path(__file__).parents[2] / "examples" / "workbench"
GREETED = """read line; echo '{"src":"n0","dest":"c0","body":{"type":"init_ok","in_reply_to":1}}'\n"""
SMALL = Bounds(line_bytes=100_000, waiting_bytes=1_000_000, log_bytes=5000, service_bytes=1000)
COUNTING = """
import sys
from node import Node
node, file = Node(), open("ids", sys.argv[1] + "b", buffering=0)
@node.on
def generate(request):
    file.write(b".")
    node.reply(request, id=file.tell())
node.run()
"""


def script(folder: Path, text: str) -> Path:
    path = folder / "program"
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


def test_same_seed_gives_same_messages_with_virtual_clock() -> None:
    options: dict[str, Any] = {"loss": 0.2, "latency_ms": 20, "distribution": "exponential", "rate": 5}
    first, again, other = (
        run(
            EXAMPLES / "broadcast.py",
            "broadcast",
            Settings(clock="virtual", faults=("partition", "pause"), seed=seed, **options),
        )
        for seed in (1, 1, 2)
    )
    assert first.valid
    assert first.figures["dropped_by_loss"]
    assert first.messages == again.messages != other.messages


def test_one_node_may_run_another_program() -> None:
    program = EXAMPLES / "broadcast.py"
    settings = Settings(clock="virtual", faults=(), loss=0.3, seconds=1, nodes=2)
    result = run(program, "broadcast", settings, others={"n0": [program, "once"]})
    assert result.explanation.startswith("The final read of n1 is missing")


@pytest.mark.parametrize(("mode", "status"), [("a", "valid"), ("w", "violation")])
def test_killed_node_restarts_with_its_files(tmp_path: Path, mode: str, status: str) -> None:
    shutil.copy(EXAMPLES / "node.py", tmp_path)
    (tmp_path / "ids.py").write_text(COUNTING)
    settings = Settings(nodes=1, seconds=1, clock="virtual", faults=("kill",))
    assert run([tmp_path / "ids.py", mode], "unique-ids", settings).status == status


@pytest.mark.parametrize("clock", ["real", "virtual"])
def test_paused_node_replies_after_resume(clock: str) -> None:
    pause = Fault("pause", 0, 0.5, ("n0",))
    settings = Settings(nodes=1, seconds=0.5, clock=clock, schedule=(pause,), timeout_seconds=60)
    result = run([EXAMPLES / "proxy.py", "lin-kv"], "lin-kv", settings)
    resumed, _ = result.history.faults[-1]
    assert result.history.outcomes()["info"] == 0
    assert min(each.completed or 0 for each in result.history.operations) > resumed


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("echo oops >&2; exit 3", "n0 crashed with exit code 3.\nIts standard error ends with:\n  oops"),
        (GREETED + "kill -9 $$", "crashed with signal 9"),
        (GREETED + "exit", "must keep reading"),
        ("echo hello", "hello\nStandard output must contain one JSON"),
        (r"printf '\033[2J\377\n'", "\ufffd[2J\ufffd"),
        ("""echo '{"src":"n0","dest":"n0","body":3}'""", "at `$.body`"),
        ("""echo '{"src":"n0","dest":"n7","body":{}}'""", "dest does not exist"),
        ("""echo '{"src":"","dest":"n0","body":{}}'""", "src does not exist"),
        ("""echo '{"src":"n0","dest":"c0","body":{}}'""", "must reply to init with type init_ok"),
        ("""echo '{"src":"lin-kv","dest":"seq-kv","body":{}}'""", "used the name of a service as src"),
        ("""printf '{"body":{"a":'; yes [ | head -90000 | tr -d '\\n'; echo""", "not a message"),
        ("cat /dev/zero", "a line of more than 100,000 bytes"),
        ("""yes '{"src":"n0","dest":"n0","body":{}}'""", "n0 flooded the network"),
        (
            """seq -f '{"src":"n0","dest":"lin-kv","body":{"type":"write","key":%g,"value":0}}' 9""",
            "capacity of lin-kv",
        ),
    ],
)
def test_misbehaving_program_is_reported_with_explanation(tmp_path: Path, text: str, words: str) -> None:
    program = script(tmp_path, text + "; sleep 60")
    result = run(program, "echo", Settings(nodes=1, bounds=SMALL), folder=tmp_path / "run")
    assert (result.status, result.exit_status) == ("misbehaved", 1)
    assert words in result.explanation
    assert "misbehaved" in (tmp_path / "run" / "report.html").read_text()


@pytest.mark.parametrize(("clock", "words"), [("real", "flush"), ("virtual", "--clock real")])
def test_unresponsive_program_times_out_with_hint(tmp_path: Path, clock: str, words: str) -> None:
    settings = Settings(nodes=1, start_seconds=0.05, clock=clock)
    assert words in run(script(tmp_path, "sleep 60"), "echo", settings).explanation


def test_long_log_keeps_head_and_tail(tmp_path: Path) -> None:
    run(script(tmp_path, "seq 200000 >&2"), "echo", Settings(nodes=1, bounds=SMALL), folder=tmp_path / "run")
    log = (tmp_path / "run" / "n0.log").read_text()
    assert (log[:4], log[-7:], "omitted" in log, len(log) < 8000) == ("1\n2\n", "200000\n", True, True)


def test_unrunnable_program_and_nonempty_folder_are_rejected(tmp_path: Path) -> None:
    program = script(tmp_path, "")
    with pytest.raises(Unusable, match="is not empty"):
        run(program, "echo", folder=tmp_path)
    program.write_text("no first line")
    with pytest.raises(Unusable, match="must start with a #!"):
        run(program, "echo")
    program.chmod(0o644)
    with pytest.raises(Unusable, match="chmod"):
        run(program, "echo")


@pytest.mark.parametrize(
    ("name", "tool", "text"),
    [
        ("a.js", "node", "process.exit(7)"),
        ("a.rb", "ruby", "exit 7"),
        pytest.param(
            "a.go", "go", 'package main\nimport "os"\nfunc main() { os.Exit(7) }', marks=pytest.mark.soak
        ),
    ],
)
def test_interpreter_is_chosen_by_file_extension(tmp_path: Path, name: str, tool: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    if shutil.which(tool):
        assert "exit code 7" in run(tmp_path / name, "echo", Settings(nodes=1)).explanation
    else:
        with pytest.raises(Unusable, match=f"needs {tool}"):
            run(tmp_path / name, "echo")


def test_node_children_exit_when_workbench_is_killed(tmp_path: Path) -> None:
    def locked() -> bool:
        with (tmp_path / "lock").open("w") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    program = script(tmp_path, f"flock {tmp_path}/lock sleep 100 & wait")
    code = f"from comity.workbench import run; run({str(program)!r}, 'echo')"
    with subprocess.Popen(
        [sys.executable, "-c", code], env={**os.environ, "TMPDIR": str(tmp_path)}
    ) as workbench:
        until("the expected state", locked)
        workbench.kill()
    until("the expected state", lambda: not locked())


@pytest.mark.parametrize(
    ("words", "code"), [("lin-kv", 0), ("seq-kv", 1), ("lin-kv --model serializable", 2)]
)
def test_exit_code_reflects_verdict(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], words: str, code: int
) -> None:
    options = f"{words} --workload lin-kv --clock virtual --nodes 2 --seconds 2 --json --folder {tmp_path}"
    with pytest.raises(SystemExit) as ended:
        main(["workbench", "run", str(EXAMPLES / "proxy.py"), *options.split()])
    out, err = capsys.readouterr()
    assert ended.value.code == code
    assert "choose from linearizable" in err if code == 2 else Path(json.loads(out)["report"]).exists()


def test_printed_options_name_every_setting_and_repeat_the_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def printed_options(options: str, folder: str) -> str:
        words = f"lin-kv --workload lin-kv {options} --folder {tmp_path / folder}".split()
        with pytest.raises(SystemExit, match="0"):
            main(["workbench", "run", str(EXAMPLES / "proxy.py"), *words])
        return capsys.readouterr().out.partition("Options: ")[2].partition("\n")[0]

    options = printed_options("--clock virtual --nodes 2 --seconds 2 --seed 12345678901", "first")
    names = {*Settings.__struct_fields__} - {"bounds", "schedule"}
    assert set(options.split()[::2]) == {"--" + name.replace("_", "-") for name in names}
    assert all(each in options for each in ("--clients 4", "--model linearizable", "--faults partition"))
    assert printed_options(options, "again") == options
    assert (tmp_path / "first/history.jsonl").read_text() == (tmp_path / "again/history.jsonl").read_text()
