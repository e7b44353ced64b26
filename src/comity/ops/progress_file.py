"""Lets a child process report its progress in a file, so that its parent ends it only once it is stuck."""

import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from comity.observe.deadline import ProgressDeadline

INTERVAL_S = 1.0
"""The time between reports, and between looks at them."""


@contextmanager
def report_to_file(path: Path, _what: str) -> Iterator[Callable[[int, int], None]]:
    """Act as a progress bar that makes the file `path` grow while the work done does."""
    highest, next_s = 0, time.monotonic()

    def advance(done: int, _total: int) -> None:
        nonlocal highest, next_s
        if done > highest and time.monotonic() >= next_s:
            highest, next_s = done, time.monotonic() + INTERVAL_S
            with suppress(OSError), path.open("ab") as file:
                file.write(b".")

    yield advance


def run_until_deadline(
    command: Sequence[str], environment: Mapping[str, str], path: Path, deadline: ProgressDeadline
) -> tuple[int, str] | None:
    """Run a program that reports to `path`. Return its exit code and standard error, or None if it was killed
    at the deadline. Raises `OSError`.
    """
    path.touch()
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as child:
        try:
            while True:
                deadline.note(time.monotonic(), {"reports": path.stat().st_size})
                if deadline.has_passed(time.monotonic()):
                    return None
                with suppress(subprocess.TimeoutExpired):
                    _, errors = child.communicate(timeout=min(INTERVAL_S, deadline.limit_s))
                    return child.returncode, errors
        finally:
            child.kill()
