"""A command of comity that goes on in the background, once it has said that it is ready."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

import typer

from comity.chaos.exit_codes import UNUSABLE

READY_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 20.0
LOOK_S = 0.02


def detach(
    words: Sequence[str],
    log: Path,
    environment: Mapping[str, str] | None = None,
    timeout_s: float = READY_TIMEOUT_S,
) -> int:
    """Start `comity WORDS` in a session of its own, with these variables beside those of this process.

    All that it says is appended to the log, which only this user may read. Its lines are passed on to
    standard error until one begins with 'ready', which goes to standard output. The result is then 0, and
    the command goes on. Otherwise it is the command's exit code, and nothing is left running: not after
    Ctrl-C, nor after the timeout.
    """
    try:
        log.parent.mkdir(parents=True, exist_ok=True)
        log.touch(0o600)
        written, said = log.open("ab"), log.open("rb")
    except OSError as error:
        typer.echo(f"comity {words[0]}: cannot write the log {log}: {error.strerror}", err=True)
        return UNUSABLE
    with written, said:
        said.seek(0, os.SEEK_END)
        process = subprocess.Popen(
            [sys.executable, "-u", "-m", "comity", *words],
            env={**os.environ, **(environment or {})},
            stdin=subprocess.DEVNULL,
            stdout=written,
            stderr=written,
            start_new_session=True,
        )
        try:
            return _follow(process, said, time.monotonic() + timeout_s)
        except TimeoutError:
            _stop(process)
            typer.echo(
                f"comity {words[0]}: not ready within {timeout_s:g} s, so it was stopped; see {log}", err=True
            )
            return 1
        except BaseException:
            _stop(process)
            raise


def _follow(process: subprocess.Popen[bytes], said: BinaryIO, deadline_s: float) -> int:
    unfinished = b""
    while time.monotonic() < deadline_s:
        code = process.poll()  # Before reading, so that its last words are not missed.
        *lines, unfinished = (unfinished + said.read()).split(b"\n")
        if code is not None and unfinished:
            lines.append(unfinished)
        for line in lines:
            ready = line.startswith(b"ready")
            typer.echo(line.decode(errors="replace"), err=not ready)
            if ready and code is None:
                return 0
        if code is not None:
            return code if code >= 0 else 128 - code  # A signal, as shells tell it.
        time.sleep(LOOK_S)
    raise TimeoutError


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
