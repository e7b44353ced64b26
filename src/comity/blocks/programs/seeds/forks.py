"""Calls a function in a forked child, so that it leaves nothing in memory for the next call.

The child's result, warnings and coverage return through a pipe. A child that ends without an answer is an
error, and no child outlives its parent.
"""

import ctypes
import gc
import os
import pickle
import selectors
import signal
import struct
import sys
import warnings
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn

from comity.blocks.programs.seeds.stand_ins import Lineage, known_classes, lineage_of

_LENGTH = struct.Struct("Q")
"""It precedes an answer, because a process that the child has started may keep the pipe open."""
_PR_SET_PDEATHSIG = 1


def can_fork() -> bool:
    """Only Linux forks safely, and a debugger keeps the seeds in its own process."""
    tracer = type(getattr(sys.gettrace(), "__self__", None)).__name__
    is_monitored = sys.monitoring.get_tool(sys.monitoring.DEBUGGER_ID) is not None
    is_debugged = is_monitored or "pydevd" in sys.modules or tracer.endswith(("Pdb", "PdbWrapper"))
    return sys.platform == "linux" and not is_debugged


@dataclass
class _Traces:
    """What a child has done that counts for its parent too."""

    warnings: list[tuple[str, Lineage, str, int]]
    coverage: bytes | None

    def adopt(self) -> None:
        for text, lineage, path, line in self.warnings:
            category = next(each for each in known_classes(lineage) if issubclass(each, Warning))
            warnings.showwarning(text, category, path, line)
        if self.coverage is not None:
            coverage = sys.modules["coverage"]
            (data := coverage.CoverageData(no_disk=True)).loads(self.coverage)
            with warnings.catch_warnings(action="ignore"):  # That this process has measured nothing yet.
                coverage.Coverage.current().get_data().update(data)


class Fork[T]:
    """A child that calls `work`. That gets a function which ends the child at once, with a result."""

    def __init__(self, work: Callable[[Callable[[T], NoReturn]], T], register: Callable[[Fork[T]], object]):
        """`register` must arrange for `close`. It runs before a signal's handler can raise."""
        self._received, self._has_ended = bytearray(), False
        self._status: int | None = None
        _flush()
        parent = os.getpid()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGALRM})
        try:
            self._pipe, writing = os.pipe()
            try:
                with warnings.catch_warnings(action="ignore"):  # Of other threads, as under pytest-xdist.
                    self._pid = os.fork()
                if not self._pid:
                    _be_child(work, writing, parent, mask)
            except OSError:
                os.close(self._pipe)
                raise
            finally:
                os.close(writing)
            register(self)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    @property
    def _has_answered(self) -> bool:
        size = len(self._received) - _LENGTH.size
        return size >= 0 and _LENGTH.unpack_from(self._received) == (size,)

    @property
    def is_done(self) -> bool:
        """Whether `result` will not wait."""
        return self._has_ended or self._has_answered

    @staticmethod
    def wait_for_any(forks: Collection[Fork[T]]) -> None:
        """Wait until one of the children that are not done has sent something, or has ended."""
        with selectors.PollSelector() as selector:
            for fork in forks:
                if not fork.is_done:
                    selector.register(fork._pipe, selectors.EVENT_READ, fork)  # noqa: SLF001
            for key, _ in selector.select():
                key.data._read()  # noqa: SLF001

    def _read(self) -> None:
        self._received += (data := os.read(self._pipe, 1 << 16))
        self._has_ended = not data
        if self.is_done:
            self.close()

    def result(self) -> T:
        """Wait for the result. Raises `ChildProcessError` if the child ends without one."""
        while not self.is_done:
            self._read()
        if not self._has_answered:
            status = self._status or 0
            how = f"by signal {-status} ({signal.strsignal(-status)})" if status < 0 else f"with {status=}"
            raise ChildProcessError(f"the process of a seed has ended {how}, before its test did")
        result: T
        result, traces = pickle.loads(self._received[_LENGTH.size :])  # noqa: S301
        if traces is not None:
            traces.adopt()
        return result

    def close(self) -> None:
        """End the child if it still runs, and collect it."""
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGALRM})
        try:
            if self._status is None:
                self._status = 0
                os.close(self._pipe)
                with suppress(ProcessLookupError, ChildProcessError):  # SIGCHLD may be ignored.
                    os.kill(self._pid, signal.SIGKILL)
                    self._status = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()


def _measure_coverage() -> Any:
    """Measure in memory what the parent measures."""
    if (coverage := sys.modules.get("coverage")) is None or (outer := coverage.Coverage.current()) is None:
        return None
    inner = coverage.Coverage(data_file=None)
    for option in ("branch", "source", "source_pkgs", "include", "omit", "relative_files"):
        inner.set_option(f"run:{option}", outer.get_option(f"run:{option}"))
    inner.set_option(
        "run:disable_warnings", ["no-data-collected", "module-not-measured", "module-not-imported"]
    )
    inner.start()
    return inner


def _be_child[T](
    work: Callable[[Callable[[T], NoReturn]], T], pipe: int, parent: int, mask: Collection[int]
) -> NoReturn:
    # A run may replace the functions of `os`, but not those of the C library.
    libc = ctypes.CDLL(None)

    def answer(result: T, traces: _Traces | None = None) -> NoReturn:
        body = pickle.dumps((result, traces))
        rest = _LENGTH.pack(len(body)) + body
        while rest and (count := libc.write(pipe, rest, ctypes.c_size_t(len(rest)))) > 0:
            rest = rest[count:]
        libc._exit(0)  # noqa: SLF001
        raise AssertionError

    try:
        libc.prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        if os.getppid() == parent:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            gc.freeze()  # Walking the parent's heap would copy it.
            measure = _measure_coverage()
            with warnings.catch_warnings(record=True) as caught:
                result = work(answer)
            if measure is not None:
                measure.stop()
            traces = _Traces(
                [
                    (str(each.message), lineage_of(each.category), each.filename, each.lineno)
                    for each in caught
                ],
                measure and measure.get_data().dumps(),
            )
            _flush()
            answer(result, traces)
    except Exception:  # noqa: BLE001
        sys.excepthook(*sys.exc_info())
        _flush()
    finally:
        os._exit(1)
