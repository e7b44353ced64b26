"""Runs nodes and tools as forks of a process that has imported them, which saves a second at each start."""

import itertools
import multiprocessing
import os
import signal
import threading
import time
from contextlib import suppress
from multiprocessing.connection import wait
from pathlib import Path
from random import Random
from typing import NamedTuple

from comity.ops.stopwatch import Stopwatch
from comity.system.polling import attempts

RESTARTS = 75
"""The exit code of a node that wanted to execute itself again."""
KILLED = -signal.SIGKILL
TIMEOUT_S = 90.0

_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(["tests.operations.launcher"])
_LOCK = threading.Lock()
"""`multiprocessing` polls all children whenever it starts one, which is not safe between threads."""
_NUMBERS = itertools.count(1)


class Mishap(NamedTuple):
    """Before its nth request or file operation, a process is killed, or that thread stalls."""

    step: int
    stall_s: float

    @classmethod
    def draw(cls, random: Random, most_steps: int) -> Mishap:
        return cls(1 + int(most_steps * random.random() ** 2), random.choice((0, 0, 0, 2)))


class Launch(NamedTuple):
    words: list[str]
    log: Path
    mishap: Mishap | None = None
    is_old: bool = False
    """Whether a node lacks the newest cluster format, like the previous release."""


class Result(NamedTuple):
    code: int
    output: str
    errors: str

    @property
    def text(self) -> str:
        return self.output + self.errors


def _enter(launch: Launch) -> None:
    from tests.operations import launcher

    launcher.run(launch)


class Process:
    """One run of `comity WORDS`, with its output in `home/logs`."""

    def __init__(self, home: Path, name: str, words, mishap: Mishap | None = None, is_old=False) -> None:
        self.log = home / "logs" / f"{next(_NUMBERS):04}-{name}"
        self._files = [Path(f"{self.log}.{suffix}") for suffix in ("out", "err")]
        for each in self._files:
            each.touch()
        launch = Launch([*map(str, words)], self.log, mishap, is_old)
        with _LOCK:
            self._child = _CONTEXT.Process(target=_enter, args=(launch,))
            self._child.start()

    def signal(self, number: int = signal.SIGKILL) -> None:
        with _LOCK, suppress(ProcessLookupError):
            if self._child.exitcode is None:
                os.kill(self._child.pid, number)

    def result(self, timeout_s: float | None = TIMEOUT_S) -> Result:
        turns = attempts(timeout_s, 0, Stopwatch().elapsed_s) if timeout_s else itertools.count()
        if not any(wait([self._child.sentinel], 1) for _ in turns):
            self.signal()
            raise AssertionError(f"{self.log.name} has not ended within {timeout_s:g} s")
        with _LOCK:
            self._child.join()
        return Result(self._child.exitcode, *(each.read_text(errors="replace") for each in self._files))


class Service:
    """A process that is started again when it ends, as under systemd. Some restarts have a mishap.

    `start` takes that mishap and returns a `Process`. `on_exit` takes it, and returns whether to continue.
    """

    def __init__(self, random: Random, start, on_exit, most_steps: int) -> None:
        self._random, self._start, self._on_exit, self._most_steps = random, start, on_exit, most_steps
        self._lock, self._is_stopped = threading.Lock(), False
        self.process: Process = start(None)
        threading.Thread(target=self._supervise, daemon=True).start()

    def _supervise(self) -> None:
        random = self._random
        while True:
            code = self.process.result(None).code
            if self._is_stopped or not self._on_exit(self.process):
                return
            time.sleep(random.choice((0, 0, 0.3, 2)) if code in (0, KILLED, RESTARTS) else 2)
            mishap = Mishap.draw(random, self._most_steps) if random.random() < 0.3 else None
            with self._lock:
                if self._is_stopped:
                    return
                self.process = self._start(mishap)

    def restart(self, number: int = signal.SIGKILL) -> None:
        with self._lock:
            process = self.process
        process.signal(number)
        process.result()

    def stop(self) -> None:
        self._is_stopped = True
        self.restart()
