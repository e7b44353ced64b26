"""A node as a child process: started, watched, started again, stopped."""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

FIRST_PAUSE_S = 1.0
LAST_PAUSE_S = 30.0
STEADY_S = 60.0
"""A node that ran for so long and then died is started again as if it had never failed."""
LAST_WORDS_BYTES = 16 << 10
LAST_WORDS_LINES = 5


class Child:
    """One `comity serve`. What it says, on either stream, is appended to its log.

    It stops by itself when this process is gone, whatever ended it: the child's standard input is a pipe that
    only this process holds.
    """

    def __init__(self, node: int, command: Sequence[str], log: Path) -> None:
        self.node = node
        self.command = command
        self.log = log
        self.process: subprocess.Popen[bytes] | None = None
        self.ready = False
        """Whether this run of it has said that it serves."""
        self.failures = 0
        """How often it has died, unless it ran well before."""
        self.again_s: float | None = None
        """When to start it again; None until its death was noticed."""
        self._started_s = 0.0
        self._begins = 0
        """Where in the log this run's lines begin: those before it are an older run's."""
        self._heard = 0
        """How far the log was searched for the line that says that the node serves."""

    def start(self) -> None:
        """A new run."""
        with self.log.open("ab") as log:
            self._begins = self._heard = log.tell()
            self.process = subprocess.Popen(
                [*self.command, "--stop-with-stdin"],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.ready = False
        self.again_s = None
        self._started_s = time.monotonic()

    @property
    def code(self) -> int | None:
        """How it ended; None while it runs."""
        assert self.process is not None
        return self.process.poll()

    def becomes_ready(self) -> bool:
        """Whether it has said since it was last asked that it serves. Asking its port would not do: whoever
        answers there may be another."""
        if self.ready:
            return False
        lines, _, _ = self._said(self._heard).rpartition(b"\n")
        if lines:
            self._heard += len(lines) + 1
            self.ready = any(line.startswith(b"ready ") for line in lines.split(b"\n"))
        return self.ready

    def last_words(self) -> list[str]:
        """Why it ended: its own sentence for people, or else the end of what this run logged."""
        lines = self._said(self._begins)[-LAST_WORDS_BYTES:].decode(errors="replace").splitlines()
        reasons = [line.removeprefix("comity: ") for line in lines if line.startswith("comity: ")]
        return reasons[-1:] or lines[-LAST_WORDS_LINES:]

    def _said(self, since: int) -> bytes:
        try:
            with self.log.open("rb") as log:
                log.seek(since)
                return log.read()
        except OSError:
            return b""

    def plan(self) -> float:
        """It has died: choose when to start it again; in how many seconds."""
        now_s = time.monotonic()
        if now_s - self._started_s >= STEADY_S:
            self.failures = 0
        pause_s: float = min(FIRST_PAUSE_S * 2**self.failures, LAST_PAUSE_S)
        self.failures += 1
        self.again_s = now_s + pause_s
        return pause_s

    @property
    def due(self) -> bool:
        """Whether it is time to start it again."""
        return self.again_s is not None and time.monotonic() >= self.again_s

    def stop(self) -> None:
        """Ask it to stop."""
        if self.code is None:
            assert self.process is not None
            self.process.send_signal(signal.SIGTERM)

    def wait(self, timeout_s: float) -> bool:
        """Wait until it has ended; False where it had to be killed."""
        assert self.process is not None
        try:
            self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
            return False
        return True
