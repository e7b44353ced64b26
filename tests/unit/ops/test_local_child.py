"""A node run as a child process of `comity up`: readiness, exit reason and restart backoff."""

import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.support.waiting import until

from comity.ops.local import child as children
from comity.ops.local.child import Child, interruptible_sleep


def child_that(does: str, log: Path) -> Child:
    return Child(1, [sys.executable, "-c", does], log)


def ended(child: Child) -> Callable[[], bool]:
    return lambda: child.exit_code is not None


def test_readiness_ignores_output_of_earlier_runs(tmp_path: Path) -> None:
    log = tmp_path / "node-1.log"
    log.write_text("ready node=1\ncomity: the disk is on fire\n")
    child = child_that(
        "import sys; print('not ready '); print('ready node=1', flush=True); sys.stdin.read()", log
    )
    child.start()
    until("the child is ready", child.becomes_ready)
    assert not child.becomes_ready(), "readiness is reported only once"
    child.terminate()
    assert child.wait_or_kill(10)

    silent = child_that("print('a traceback'); raise SystemExit(3)", log)
    silent.start()
    until("the child has exited", ended(silent))
    assert not silent.becomes_ready()
    assert (silent.exit_code, silent.exit_reason()) == (3, ["a traceback"])


def test_exit_reason_is_error_line_of_current_run(tmp_path: Path) -> None:
    child = child_that(
        r"print('{}\n' * 9 + 'comity: the disk is full; make room\n{}'); exit(1)", tmp_path / "log"
    )
    child.start()
    until("the child has exited", ended(child))
    assert child.exit_reason() == ["the disk is full; make room"]


def test_restart_delay_backs_off_exponentially_and_resets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    child = child_that("", tmp_path / "log")
    child.start()
    assert child.wait_or_kill(10)
    assert not child.restart_due
    assert [child.schedule_restart() for _ in range(7)] == [1, 2, 4, 8, 16, 30, 30]
    monkeypatch.setattr(children, "BACKOFF_RESET_S", 0.0)
    assert child.schedule_restart() == 1


def test_exit_of_a_child_ends_the_sleep_and_the_handlers_are_restored() -> None:
    handler = signal.getsignal(signal.SIGCHLD)
    with interruptible_sleep() as sleep, subprocess.Popen(["true"]):
        deadline_s = time.monotonic() + 30
        sleep(30)
        assert time.monotonic() < deadline_s, "the sleep timed out"
        sleep(0)
    assert signal.getsignal(signal.SIGCHLD) == handler
    assert signal.set_wakeup_fd(-1) == -1
