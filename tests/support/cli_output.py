"""Runs the CLI in this process and captures its output."""

import gc
import io
import os
import signal
import sys
from contextlib import ExitStack
from subprocess import CompletedProcess
from unittest.mock import patch

import pytest

from comity.cli.main import main
from comity.ops import login


def run_cli(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[object, str, str]:
    with pytest.raises(SystemExit) as ended:
        main(words)
    out, err = capsys.readouterr()
    return ended.value.code, out, err


def run_in_process(*words: object) -> CompletedProcess[str]:
    """Run a command like a child process without input, but spare it the imports. Main thread only.

    The process-wide state that commands change is restored afterwards.
    """
    arguments, out, err = list(map(str, words)), io.StringIO(), io.StringIO()
    with ExitStack() as stack:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            stack.callback(signal.signal, number, signal.getsignal(number))
        stack.callback(gc.set_threshold, *gc.get_threshold())
        stack.callback(sys.setswitchinterval, sys.getswitchinterval())
        stack.callback(login.use, login.current())
        login.use(login.Login())
        stack.enter_context(patch.dict(os.environ, COLUMNS="80"))
        stack.enter_context(patch.multiple(sys, stdin=io.StringIO(), stdout=out, stderr=err))
        with pytest.raises(SystemExit) as ended:
            main(arguments)
    return CompletedProcess(arguments, ended.value.code, out.getvalue(), err.getvalue())


def output_of(*words: object, code: int = 0) -> str:
    """Run a command and check its exit code. Return both streams, or only stdout with `--json`."""
    done = run_in_process(*words)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout if "--json" in words else done.stdout + done.stderr
