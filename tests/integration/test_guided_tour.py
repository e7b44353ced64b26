"""`comity tour`: its documented replies, its interactive commands and its cleanup."""

import io
import json
import os
import re
import signal
import subprocess
import sys
import threading
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from rich.console import Console
from tests.support.waiting import until

from comity.cli.main import main
from comity.cli.tour import TourSession
from comity.learn.tour.steps import LESSONS, Step
from comity.ops.local.preflight import bind_error

DOCS = Path(__file__).parents[2] / "docs"


def start_tour(folder: Path, *words: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "comity", "tour", *words],
        env=os.environ | {"TMPDIR": str(folder), "COMITY_CONFIG": "of-another-cluster.toml"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def test_step_list_matches_docs_and_unknown_step_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        main(["tour", "--list"])
    assert f"--list\n{capsys.readouterr().out}```" in (DOCS / "learning/tour.md").read_text()
    assert all((DOCS / stop.page).is_file() for stop in LESSONS.values())
    with pytest.raises(SystemExit, match="2"):
        main(["tour", "13"])
    assert "unknown step '13'; pass 1 to 12" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("typed", "status", "expected"),
    [
        ("\n", 1, "Unexpected reply"),
        ("FLUSHALL\n\n", 0, "your own commands"),
        ("\nFLUSHALL\n\n", 1, "Unexpected reply"),
        ("skip\nquit\n", 4, "To continue: comity tour 3\n"),
    ],
)
def test_unexpected_reply_fails_tour_unless_user_ran_own_commands(
    monkeypatch: pytest.MonkeyPatch, typed: str, status: int, expected: str
) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO(typed))
    screen = io.StringIO()
    guide = TourSession(MagicMock(run=lambda *_, **__: "NOT OK"), Console(file=screen), attended=True)
    guide.run(["replication", "raft"])
    guide.print_summary()
    assert guide.exit_status == status
    assert expected in screen.getvalue()


def test_interrupt_while_the_prompt_is_written_ends_the_tour(monkeypatch: pytest.MonkeyPatch) -> None:
    guide = TourSession(MagicMock(), Console(file=io.StringIO()), attended=True)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdin", io.StringIO("quit\n"))
        patch.setattr(sys, "stdout", MagicMock(flush=MagicMock(side_effect=KeyboardInterrupt)))
        with pytest.raises(KeyboardInterrupt):
            guide.run(["replication"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "ending",
    [
        signal.SIGINT,
        *(pytest.param(each, marks=pytest.mark.soak) for each in (signal.SIGHUP, signal.SIGKILL)),
    ],
)
def test_tour_handles_arbitrary_input_and_stops_its_nodes_on_signal(tmp_path: Path, ending: int) -> None:
    dialogue = {
        "": "OK",
        "@2 GET city": "Lisbon",
        "GET 'city": "No closing quotation",
        "@4 PING": "unknown node '4'",
        "cut": "expected kill NODE",
        "comity up -d": "another terminal",
        "comity trace GET city": "time ms\nGET ",
        "kill 3": "killed",
        "@3 PING": "node 3 is down",
        "ECHO enough": "enough",
    }
    with start_tour(tmp_path, "1") as tour:
        assert tour.stdout
        print(*dialogue, sep="\n", file=tour.stdin, flush=True)
        output = ""
        while not re.search("enough.*Enter", output, re.DOTALL) and (line := tour.stdout.readline()):
            output += line
        port = int(re.findall(r"--url\s\S+:(\d+)", output)[0])
        assert bind_error("127.0.0.1", port)
        tour.send_signal(ending)
        status = tour.wait(60)
    assert re.search(".*".join(dialogue.values()), output, re.DOTALL), output
    until("the nodes to end", lambda: not bind_error("127.0.0.1", port), 60)
    if ending != signal.SIGKILL:
        assert (status, list(tmp_path.iterdir())) == (128 + ending, [])


@pytest.mark.soak
def test_full_tour_gets_every_expected_reply(tmp_path: Path) -> None:
    with start_tour(tmp_path, "--json") as tour:
        steps = json.loads(tour.communicate()[0])
    lines = [part.line for stop in LESSONS.values() for part in stop.parts if isinstance(part, Step)]
    assert [step["line"] for step in steps if step["as_told"]] == lines
    assert (tour.returncode, list(tmp_path.iterdir())) == (0, [])


def test_prompt_notices_a_signal_that_does_not_interrupt_its_read(monkeypatch: pytest.MonkeyPatch) -> None:
    reading, writing = os.pipe()
    noticed, in_time = threading.Event(), []

    def signal_this_thread() -> None:
        waiting_in = Path(f"/proc/self/task/{os.getpid()}/wchan")
        try:
            until("the prompt to block", lambda: "pipe" in waiting_in.read_text())
            signal.raise_signal(signal.SIGUSR1)
            in_time.append(noticed.wait(10))
        finally:
            os.close(writing)

    previous = signal.signal(signal.SIGUSR1, lambda *_: noticed.set())
    with open(reading) as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        threading.Thread(target=signal_this_thread).start()
        TourSession(MagicMock(), Console(file=io.StringIO()), attended=True).run([*LESSONS][:1])
    signal.signal(signal.SIGUSR1, previous)
    assert in_time == [True]
