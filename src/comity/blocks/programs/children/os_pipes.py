"""Pipes, semaphores and memory that a parent shares with its children: real, but waiting in virtual time."""

import _multiprocessing  # type: ignore[import-not-found]
import fcntl
import os
import select
import shutil
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from comity.blocks.programs.core import hooks
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import Loop
from comity.blocks.programs.process.lives import Life

FIRST_NUMBER = 256
"""Programs keep descriptors in sets. From here on, their numbers do not depend on what the test has open."""


class _End(NamedTuple):
    life: Life
    inode: int
    """It tells whether the number has been reused, after a file object closed it."""


class OsPipes:
    """The pipes of processes that were started by name. `nudge` wakes the caller's relatives."""

    def __init__(self, loop: Loop, nudge: Callable[[], None]) -> None:
        self._loop, self._nudge = loop, nudge
        self._ends: dict[int, _End] = {}
        self._substitutes = Substitutes()

    def install(self, substitutes: Substitutes) -> None:
        """Replace the calls.

        What a process leaves open closes at the run's end, when no finalizer can close its number again.
        """
        self._substitutes = substitutes
        for name in ("pipe", "pipe2"):
            substitutes.replace(os, name, self._open)
        substitutes.replace(os, "dup", self._dup)
        substitutes.replace(os, "read", self._read)
        substitutes.replace(os, "write", self._write)
        substitutes.replace(os, "close", self._close)
        substitutes.replace(tempfile, "mkstemp", self._make_file)
        substitutes.replace(tempfile, "mkdtemp", self._make_folder)
        semaphore = _multiprocessing.SemLock
        acquire = partial(self._acquire, semaphore.acquire)
        for name in ("acquire", "__enter__"):
            substitutes.replace(semaphore, name, acquire)
        for name in ("release", "__exit__"):
            substitutes.replace(semaphore, name, self._release)
        substitutes.callback(self.keep_those_of, None)

    def keep_those_of(self, life: Life | None) -> None:
        """Close the pipes of all others."""
        for number, end in list(self._ends.items()):
            if end.life is not life:
                del self._ends[number]
                with suppress(OSError), self._substitutes.suspended():
                    if os.fstat(number).st_ino == end.inode:
                        os.close(number)

    def _open(self, real: Callable[..., tuple[int, int]], *flags: int) -> tuple[int, ...]:
        ends, life = real(*flags), self._loop.life
        return ends if life.table is None else tuple(self._note(each, life) for each in ends)

    def _is_for_shared_memory(self, options: dict[str, Any]) -> bool:
        """`multiprocessing` and Celery's copy of it clean up at their exit, which a kill skips."""
        return self._loop.life.table is not None and str(options.get("prefix")).startswith(("pym-", "pymp-"))

    def _make_file(self, real: Callable[..., tuple[int, str]], *args: Any, **options: Any) -> tuple[int, str]:
        number, path = real(*args, **options)
        return self._note(number, self._loop.life) if self._is_for_shared_memory(options) else number, path

    def _make_folder(self, real: Callable[..., str], *args: Any, **options: Any) -> str:
        path = real(*args, **options)
        if self._is_for_shared_memory(options):
            self._substitutes.callback(shutil.rmtree, path, ignore_errors=True)
        return path

    def _dup(self, real: Callable[[int], int], fd: int) -> int:
        return self._note(real(fd), self._ends[fd].life) if fd in self._ends else real(fd)

    def _note(self, number: int, life: Life) -> int:
        with suppress(OSError), self._substitutes.suspended():  # The limit on descriptors may be lower.
            number, first = fcntl.fcntl(number, fcntl.F_DUPFD_CLOEXEC, FIRST_NUMBER), number
            os.close(first)
        self._ends[number] = _End(life, os.fstat(number).st_ino)
        return number

    def _await(self, number: int, event: int) -> None:
        with self._substitutes.suspended():
            poll = select.poll()
        poll.register(number, event)
        self._loop.threads.wait(lambda: bool(poll.poll(0)), None if os.get_blocking(number) else 0)

    def _read(self, real: Callable[[int, int], bytes], fd: int, size: int, /) -> bytes:
        if fd not in self._ends or not size:
            return real(fd, size)
        self._await(fd, select.POLLIN)
        data = real(fd, size)
        if data:
            self._nudge()
        return data

    def _write(self, real: Callable[[int, Any], int], fd: int, data: Any, /) -> int:
        if fd not in self._ends:
            return real(fd, data)
        if not os.get_blocking(fd):
            count = real(fd, data)
            self._nudge()
            return count
        whole = bytes(data)
        for start in range(0, len(whole), select.PIPE_BUF):  # A writable pipe has room for that much.
            self._await(fd, select.POLLOUT)
            real(fd, whole[start : start + select.PIPE_BUF])
            self._nudge()
        return len(whole)

    def _close(self, real: Callable[[int], None], fd: int) -> None:
        real(fd)
        if self._ends.pop(fd, None) is not None:
            self._nudge()

    def _acquire(
        self,
        take: Callable[..., bool],
        _: object,
        semaphore: Any,
        block: bool = True,
        timeout: float | None = None,
    ) -> bool:
        def is_free() -> bool:
            return not hooks.is_exhausted(semaphore)

        return take(semaphore, False) or (
            self._loop.threads.wait(is_free, timeout if block else 0) and take(semaphore, False)
        )

    def _release(self, real: Callable[..., None], semaphore: Any, *error: object) -> None:
        real(semaphore, *error)
        self._nudge()
