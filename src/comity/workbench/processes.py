"""Runs a node as a child process. All pipes are non-blocking, so a program cannot stall the workbench."""

import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from selectors import EVENT_READ, EVENT_WRITE, BaseSelector
from subprocess import DEVNULL, PIPE, Popen, TimeoutExpired

from comity.workbench.messages import NodeError, printable
from comity.workbench.settings import Settings, Unusable

CHUNK_BYTES = 1 << 16
TAIL_BYTES = 2000
"""The number of bytes at the end of a node's standard error that are always kept."""
WATCHDOG_COMMAND = ("/bin/sh", "-c", "trap '' HUP; read line; kill -s KILL 0")
"""A watchdog that leads a node's process group and kills it when its stdin closes, even if the workbench was
killed.
"""


class Log:
    """A node's standard error across restarts, limited to its first `max_bytes` bytes plus its tail."""

    def __init__(self, path: Path, max_bytes: int) -> None:
        self.tail = b""
        self._file = path.open("wb", buffering=0)
        self._bytes_left = max_bytes

    def write(self, data: bytes) -> None:
        """Write `data` up to the size limit, and update the tail."""
        self._file.write(data[: max(0, self._bytes_left)])
        self._bytes_left -= len(data)
        self.tail = (self.tail + data)[-TAIL_BYTES:]

    def close(self) -> None:
        """Append the part of the tail that exceeded the size limit, and close the file."""
        with self._file:
            if self._bytes_left < -TAIL_BYTES:
                self._file.write(f"\n[{-self._bytes_left - TAIL_BYTES:,} bytes omitted]\n".encode())
            if self._bytes_left < 0:
                self._file.write(self.tail[self._bytes_left :])


class Process:
    """One start of a node's program, until it exits or is killed. Its pipes are registered in the selector
    with this object as data.
    """

    def __init__(
        self,
        node: str,
        command: Sequence[str],
        home: Path,
        log: Log,
        settings: Settings,
        selector: BaseSelector,
    ) -> None:
        self.node, self._log, self._selector = node, log, selector
        self.wake_ns = 0
        """The virtual time at which the node wants its next tick."""
        self._line_bytes = settings.bounds.line_bytes
        self._partial_line = b""
        self._blocked = False
        """Whether input is waiting for room in the pipe, so that the selector watches it."""
        seeds = {"WORKBENCH_SEED": str(settings.seed), "PYTHONHASHSEED": str(settings.seed % 2**32)}
        environment = {**os.environ, **seeds, "WORKBENCH_CLOCK": settings.clock}
        self._watchdog = Popen(WATCHDOG_COMMAND, stdin=PIPE, stdout=DEVNULL, stderr=DEVNULL, process_group=0)
        try:
            self._child = child = Popen(
                command,
                stdin=PIPE,
                stdout=PIPE,
                stderr=PIPE,
                cwd=home,
                env=environment,
                process_group=self._watchdog.pid,
            )
        except OSError as error:
            self._watchdog.communicate()
            hint = "A script must start with a #! line that names an installed interpreter."
            raise Unusable(f"{command[0]} cannot be started: {error.strerror}. {hint}") from None
        pipes = [pipe.fileno() for pipe in (child.stdin, child.stdout, child.stderr) if pipe]
        self._input, self._output, self._errors = pipes
        for pipe in pipes:
            os.set_blocking(pipe, False)
        selector.register(self._output, EVENT_READ, self)
        selector.register(self._errors, EVENT_READ, self)

    def write(self, inbox: bytearray) -> None:
        """Write and remove as much of `inbox` as the pipe accepts, and watch for writability if some remains.
        Raises `NodeError` if the program has closed its input.
        """
        try:
            del inbox[: os.write(self._input, inbox)]
        except BlockingIOError:
            pass
        except BrokenPipeError:
            raise self._exit_error("input") from None
        if inbox and not self._blocked:
            self._selector.register(self._input, EVENT_WRITE, self)
        elif self._blocked and not inbox:
            self._selector.unregister(self._input)
        self._blocked = bool(inbox)

    def read(self, pipe: int) -> list[bytes]:
        """Handle a ready pipe, and return any complete lines of standard output. Raises `NodeError` if that
        output has ended or a line is too long.
        """
        if pipe == self._input:
            return []
        data = os.read(pipe, CHUNK_BYTES)
        if pipe == self._errors:
            self._log.write(data)
            if not data:
                self._selector.unregister(pipe)
            return []
        if not data:
            raise self._exit_error("output")
        lines = (self._partial_line + data).split(b"\n")
        if len(lines[0]) > self._line_bytes:
            raise NodeError(
                self.node,
                f"printed a line of more than {self._line_bytes:,} bytes:\n  {printable(lines[0])}\n"
                "End each message with a newline, and send a large state in parts.",
            )
        self._partial_line = lines.pop()
        return lines

    def pause(self) -> None:
        """Send SIGSTOP to the process and its children, but keep the watchdog running."""
        os.killpg(self._watchdog.pid, signal.SIGSTOP)
        self._watchdog.send_signal(signal.SIGCONT)

    def resume(self) -> None:
        """Send SIGCONT to the process and its children."""
        os.killpg(self._watchdog.pid, signal.SIGCONT)

    def kill(self) -> None:
        """Kill the process and its children immediately."""
        with self._watchdog, self._child:
            with suppress(ProcessLookupError):
                os.killpg(self._watchdog.pid, signal.SIGKILL)
            self._child.kill()  # The child may have left its process group.
            for pipe in (self._input, self._output, self._errors):
                with suppress(KeyError):
                    self._selector.unregister(pipe)
            with suppress(OSError):
                self._log.write(os.read(self._errors, CHUNK_BYTES))

    def _exit_error(self, pipe: str) -> NodeError:
        """Return the error for a closed standard stream, after waiting up to two seconds for an exit code."""
        try:
            code = self._child.wait(2)
        except TimeoutExpired:
            return NodeError(self.node, f"closed its standard {pipe}, which must stay open.")
        if code < 0:
            return NodeError(self.node, f"crashed with signal {-code} ({signal.strsignal(-code)}).")
        if code:
            return NodeError(self.node, f"crashed with exit code {code}.")
        return NodeError(self.node, "exited. A node must keep reading its standard input.")
