"""The child node processes of `comity up`, and detection of the exit of its own parent process."""

import os
import select
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from comity.ops.processes import ServerProcess

MIN_BACKOFF_S = 1.0
MAX_BACKOFF_S = 30.0
BACKOFF_RESET_S = 60.0
"""A run that lasts this long resets the restart backoff."""


class Child(ServerProcess):
    """A process of `comity up`, with an exponential restart backoff.

    Without a `name` it is a node, which stops when this process exits. Any other `command` must do so itself.
    """

    def __init__(
        self,
        node: int,
        command: Sequence[str],
        log: Path,
        name: str = "",
        environment: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(
            name or f"node {node}",
            command,
            log,
            environment=environment,
            log_command=False,
            stop_with_parent=not name,
        )
        self.node = node
        self.failures = 0
        """The number of exits since the backoff was last reset."""
        self.restart_at_s: float | None = None
        """The monotonic time of the next restart, or None until `schedule_restart` is called."""
        self._started_s = 0.0

    def start(self) -> None:
        """Start the node and cancel the scheduled restart."""
        super().start()
        self.restart_at_s = None
        self._started_s = time.monotonic()

    def schedule_restart(self) -> float:
        """Record that the node has exited, set `restart_at_s`, and return the backoff delay in seconds."""
        now_s = time.monotonic()
        if now_s - self._started_s >= BACKOFF_RESET_S:
            self.failures = 0
        delay_s: float = min(MIN_BACKOFF_S * 2**self.failures, MAX_BACKOFF_S)
        self.failures += 1
        self.restart_at_s = now_s + delay_s
        return delay_s

    def describe_exit(self) -> str:
        """Say how the process has ended, with its error message or the end of its log."""
        text, lines = f"{self.name} exited with code {self.exit_code}", self.exit_reason()
        if self.exit_code is not None and self.exit_code < 0:
            with suppress(ValueError):
                text += f" ({signal.Signals(-self.exit_code).name})"
            return text
        if len(lines) == 1:
            return f"{text}: {lines[0]}"
        return f"{text}; last lines of {self.log}:" + "".join(f"\n    {line}" for line in lines)

    @property
    def restart_due(self) -> bool:
        """Whether the scheduled restart time has passed."""
        return self.restart_at_s is not None and time.monotonic() >= self.restart_at_s


@contextmanager
def interruptible_sleep() -> Iterator[Callable[[float], None]]:
    """Yield a function that sleeps for some seconds, but returns as soon as a child process exits or another
    handled signal arrives. An event between two calls ends the next sleep. Use it only in the main thread.
    """
    reader, writer = os.pipe()
    signals = select.poll()
    signals.register(reader, select.POLLIN)

    def sleep(seconds: float) -> None:
        if signals.poll(1000 * seconds):
            os.read(reader, 4096)

    with ExitStack() as stack:
        stack.callback(os.close, reader)
        stack.callback(os.close, writer)
        os.set_blocking(writer, False)
        stack.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(writer, warn_on_full_buffer=False))
        # Only a signal that has a handler is written to the pipe.
        stack.callback(signal.signal, signal.SIGCHLD, signal.signal(signal.SIGCHLD, lambda *_: None))
        yield sleep


class Parent:
    """Detects that the parent process has exited or that the terminal has closed. A `pid` of 0 disables it.

    This needs polling: no signal arrives when a parent is killed, and `make` does not forward the SIGHUP of a
    terminal in which it was the only program.
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._terminal = select.poll()
        """Reports a hang-up of the standard streams that are terminals."""
        for stream in (0, 1, 2):
            if pid and os.isatty(stream):
                self._terminal.register(stream, 0)

    @property
    def gone(self) -> bool:
        """Whether the parent has exited or the terminal has closed."""
        return self.pid > 0 and (os.getppid() != self.pid or bool(self._terminal.poll(0)))
