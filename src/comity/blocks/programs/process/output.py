"""Collects what one run of a test logs and prints, each line with its process and virtual time."""

import logging
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from typing import Any, TextIO, cast

from comity.blocks.programs.process.lives import current_life

KEPT_LINES = 1000
MAX_LINE_LENGTH = 2000
OUTSIDE = "test"
"""Stands for the process where code runs outside `run_async`."""
_collecting: list[Output] = []
"""A log handler can keep the `sys.stderr` of an earlier run, so streams look up the current one."""


def current_process() -> str:
    """Return the name of the process whose code is running."""
    life = current_life()
    return OUTSIDE if life is None else life.machine.name


def add_lines(process: str, lines: list[str]) -> None:
    """Add the lines of a forked child."""
    if _collecting:
        _collecting[-1].add(process, lines)


def divert(add: Callable[[list[str]], None]) -> None:
    """In a forked child, pass all lines to `add`."""

    def pass_on(_: object, lines: list[str]) -> None:
        if lines:
            add(list(lines))

    for each in _collecting:
        vars(each).update(add=pass_on, _unfinished={})


class Output:
    """The last lines of one run. If `is_quiet`, what it prints goes nowhere else."""

    def __init__(self, now_s: Callable[[], float], has_failed: Callable[[], bool], *, is_quiet: bool) -> None:
        self._now_s, self._has_failed, self.is_quiet = now_s, has_failed, is_quiet
        self.lines: deque[tuple[float, str, str]] = deque(maxlen=KEPT_LINES)
        self.line_count = 0
        self.late_line_count = 0
        """Lines after the failure are only counted: cancelled servers log errors that look like causes."""
        self._unfinished: dict[str, str] = {}

    @contextmanager
    def collected(self) -> Iterator[None]:
        """Collect the records of `logging`, and the text for `sys.stdout` and `sys.stderr`."""
        handler, root = _Handler(self), logging.getLogger()
        loggers = [
            each for each in list(root.manager.loggerDict.values()) if isinstance(each, logging.Logger)
        ]
        with ExitStack() as stack:
            for logger in [root, *(each for each in loggers if not each.propagate)]:
                logger.addHandler(handler)
                stack.callback(logger.removeHandler, handler)
            stack.enter_context(redirect_stdout(cast("TextIO", _Stream(sys.stdout))))
            stack.enter_context(redirect_stderr(cast("TextIO", _Stream(sys.stderr))))
            _collecting.append(self)
            stack.callback(_collecting.remove, self)
            yield
        for process, text in self._unfinished.items():
            self.add(process, text.splitlines())

    def add(self, process: str, lines: Iterable[str]) -> None:
        """Add whole lines."""
        for line in lines:
            if self._has_failed():
                self.late_line_count += 1
            else:
                self.lines.append((self._now_s(), process, line[:MAX_LINE_LENGTH]))
                self.line_count += 1

    def write(self, text: str) -> None:
        """Add printed text, whose last line a later call may continue."""
        process = current_process()
        *lines, rest = (self._unfinished.pop(process, "") + text).split("\n")
        self._unfinished[process] = rest[:MAX_LINE_LENGTH]
        self.add(process, lines)


class _Handler(logging.Handler):
    def __init__(self, output: Output) -> None:
        super().__init__()
        self._output = output
        self.setFormatter(logging.Formatter("%(levelname)s %(name)s: %(message)s"))

    def handle(self, record: logging.LogRecord) -> bool:
        """Take no lock, for which a simulated thread could wait."""
        try:
            text = self.format(record)
        except Exception:  # noqa: BLE001
            self.handleError(record)
        else:
            self._output.add(current_process(), text.splitlines())
        return True


class _Stream:
    def __init__(self, real: TextIO) -> None:
        self._real = real

    def write(self, text: str) -> int:
        if _collecting and isinstance(text, str):
            _collecting[-1].write(text)
            if _collecting[-1].is_quiet:
                return len(text)
        return self._real.write(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)
