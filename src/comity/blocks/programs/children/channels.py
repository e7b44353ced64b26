"""The real pipes between a forked child and its parent, and the messages on them.

The two take turns, and each reads a message before it writes one. So neither runs while the other does.
"""

import fcntl
import os
import pickle
import select
import signal
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from comity.blocks.programs.children.remote_sockets import SocketState
from comity.blocks.programs.threads.strands import SPINNING_S, STUCK_S


class Turn(NamedTuple):
    """Lets a child run until it has nothing more to do at `now_ns`."""

    now_ns: int
    signals: list[int]
    hosts: list[str]
    is_nudged: bool
    """Whether a relative has used a pipe or a semaphore."""


class Reply(NamedTuple):
    """The parent's answer to a request. A `Turn` answers the request `rest`."""

    result: Any
    error: Exception | None
    sockets: dict[int, SocketState]
    """Those that have changed, by their numbers in the parent."""


class Channel:
    """Create it before the fork, and call `keep_end` after it. Both need the real functions of `os`."""

    def __init__(self) -> None:
        self._down, self._up, self._lifeline = os.pipe(), os.pipe(), os.pipe()
        self._poll = select.poll()
        self.numbers = {*self._down, *self._up, *self._lifeline}
        """The descriptors that are open."""

    def keep_end(self, *, is_child: bool) -> None:
        """Close the other's end. The kernel kills the child if the parent's end closes, however it does."""
        reading, writing = (self._down[0], self._up[1]) if is_child else (self._up[0], self._down[1])
        lifeline = self._lifeline[0 if is_child else 1]
        for number in self.numbers - {reading, writing, lifeline}:
            os.close(number)
        self.numbers = {reading, writing, lifeline}
        self._reader, self._writer = open(reading, "rb", closefd=False), open(writing, "wb", closefd=False)  # noqa: SIM115
        self._poll.register(reading, select.POLLIN)
        if is_child:
            fcntl.fcntl(lifeline, fcntl.F_SETOWN, os.getpid())
            fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)

    def send(self, message: object) -> None:
        """Write a message. If the other side is gone, the next `receive` says so."""
        with suppress(BrokenPipeError):
            self._writer.write(pickle.dumps(message))
            self._writer.flush()

    def receive(self) -> Any:
        """Return the next message, or None if the other side is gone."""
        try:
            return pickle.load(self._reader)  # noqa: S301
        except EOFError, pickle.UnpicklingError:
            return None

    def watch(self, real_pid: int) -> str | None:
        """Wait for the child to write or to end. If it does neither, say what it does instead."""
        last_s: float | None = None
        first_s: float | None = None
        while not self._poll.poll(2 * STUCK_S * 1000):  # Its own watch over its threads comes first.
            before_s, last_s = last_s, _cpu_s(real_pid)
            first_s = last_s if first_s is None else first_s
            if last_s == before_s:
                return "a call that really blocks"
            if last_s - first_s > SPINNING_S:
                return "a loop that never blocks"
        return None

    def close(self) -> None:
        """Close this end."""
        with suppress(BrokenPipeError):
            self._writer.close()
        while self.numbers:
            os.close(self.numbers.pop())


def _cpu_s(real_pid: int) -> float:
    """See `utime` and `stime` in proc_pid_stat(5)."""
    fields = Path(f"/proc/{real_pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
