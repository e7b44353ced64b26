"""Runs a comity command in the background and waits until it is ready."""

import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import typer

from comity.chaos.exit_codes import UNUSABLE
from comity.ops.processes import ServerProcess

READY_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 20.0
POLL_S = 0.02


def detach(
    words: Sequence[str],
    log: Path,
    environment: Mapping[str, str] | None = None,
    timeout_s: float = READY_TIMEOUT_S,
) -> int:
    """Start `comity WORDS` in a new session, with `environment` added to this process's variables.

    The command's output is appended to `log`, which is created readable only by this user. It is also copied
    to standard error until a line starts with "ready", which goes to standard output.

    Return 0 if the command is ready and keeps running. Otherwise, return its exit code, 1 after a timeout, or
    2 if the log cannot be written. The command is stopped after a timeout or Ctrl-C.
    """
    command = [sys.executable, "-u", "-m", "comity", *words]
    process = ServerProcess(words[0], command, log, environment=environment, log_command=False)
    try:
        log.parent.mkdir(parents=True, exist_ok=True)
        log.touch(0o600)
        process.start()
    except OSError as error:
        typer.echo(f"comity {words[0]}: cannot write the log {log}: {error.strerror}", err=True)
        return UNUSABLE
    try:
        return _relay_output_until_ready(process, time.monotonic() + timeout_s)
    except BaseException as error:
        process.terminate()
        process.wait_or_kill(STOP_TIMEOUT_S)
        if not isinstance(error, TimeoutError):
            raise
        typer.echo(
            f"comity {words[0]}: not ready within {timeout_s:g} s, so it was stopped; see {log}", err=True
        )
        return 1


def _relay_output_until_ready(process: ServerProcess, deadline_s: float) -> int:
    """Print the process's output until it is ready or exits, and return the exit code for `detach`."""
    while time.monotonic() < deadline_s:
        code = process.exit_code  # Checked first, so that the read includes the final output.
        for line in process.read_lines():
            ready = line.startswith("ready")
            typer.echo(line, err=not ready)
            if ready and code is None:
                return 0
        if code is not None:
            return code if code >= 0 else 128 - code  # Shells report a signal as 128 plus its number.
        time.sleep(POLL_S)
    raise TimeoutError
