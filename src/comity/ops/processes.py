"""Supervises a long-running child process whose output goes to a log file."""

import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from comity.ops.stopwatch import Stopwatch
from comity.system.polling import attempts

STOP_TIMEOUT_S = 15.0
EXIT_REASON_BYTES = 16 << 10
EXIT_REASON_LINES = 5


class ProcessFailed(RuntimeError):
    """A process exited, or did not start or stop. The message ends with the process's last output."""


class ServerProcess:
    """A child process that can be paused, killed and restarted. Every method may be called in any state.

    Both output streams are appended to `log`. With `log_command`, each start first logs the command line.
    `environment` adds variables to those of the calling process.

    `stop_with_parent` is for `comity serve` only. The node's standard input becomes a pipe that only the
    calling process holds, so the node stops when that process exits, even if it was killed.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        log: Path,
        directory: Path | None = None,
        *,
        environment: Mapping[str, str] | None = None,
        log_command: bool = True,
        stop_with_parent: bool = False,
    ) -> None:
        self.name = name
        self.command = list(command)
        self.log = log
        self.stop_with_parent = stop_with_parent
        self.package: Path | None = None
        """The PYTHONPATH of later starts, for running another release of comity."""
        self.starts = 0
        """The number of times that the process was started."""
        self.paused = False
        self.ready = False
        """Whether `becomes_ready` has seen the `ready` line of the current run."""
        self._directory = directory
        self._environment = dict(environment or {})
        self._log_command = log_command
        self._child: subprocess.Popen[bytes] | None = None
        self._exit_expected = True
        self._run_offset = 0
        """The log offset at which the output of the current run begins."""
        self._read_offset = 0
        """The log offset up to which `read_lines` has returned the output."""

    @property
    def pid(self) -> int | None:
        """The process ID, or None if the process is not running."""
        return self._child.pid if self._child is not None and self._child.poll() is None else None

    @property
    def running(self) -> bool:
        """Whether the process exists, paused or not."""
        return self.pid is not None

    @property
    def should_run(self) -> bool:
        """Whether the process was started, and has not been paused, killed or terminated since."""
        return not (self._exit_expected or self.paused)

    @property
    def exit_code(self) -> int | None:
        """The exit code of the latest run, or None if it has not exited. A code of -N means death by signal
        N.
        """
        return self._child.poll() if self._child is not None else None

    def start(self) -> None:
        """Start the process unless it is running."""
        if self.running:
            return
        self.starts += 1
        self.paused = self.ready = self._exit_expected = False
        command = [*self.command, "--stop-with-stdin"] if self.stop_with_parent else self.command
        python_path = {"PYTHONPATH": str(self.package)} if self.package else {}
        with self.log.open("ab") as log:
            if self._log_command:
                log.write(f"--- start {self.starts}: {' '.join(command)}\n".encode())
                log.flush()
            self._run_offset = self._read_offset = log.tell()
            self._child = subprocess.Popen(
                command,
                stdin=subprocess.PIPE if self.stop_with_parent else subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self._directory,
                env=os.environ | self._environment | python_path,
                # Ctrl-C must reach only the supervisor, which then stops its children in order.
                start_new_session=True,
            )

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self._exit_expected = self._signal(signal.SIGKILL) or self._exit_expected
        if self._child is not None:
            self._child.wait()
            if self._child.stdin is not None:
                self._child.stdin.close()
        self.paused = False

    def pause(self) -> None:
        """Send SIGSTOP. The process hangs with its connections open."""
        self.paused = self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Send SIGCONT if the process is paused."""
        if self.paused:
            self._signal(signal.SIGCONT)
        self.paused = False

    def terminate(self) -> None:
        """Resume the process if it is paused, and send SIGTERM without waiting."""
        self.resume()
        self._exit_expected = self._signal(signal.SIGTERM) or self._exit_expected

    def wait_or_kill(self, timeout_s: float) -> bool:
        """Wait for the process to exit and return True. After the timeout, kill it and return False."""
        if self._child is not None:
            try:
                self._child.wait(timeout_s)
            except subprocess.TimeoutExpired:
                self.kill()
                return False
        return True

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Send SIGTERM and return the exit code. On a timeout, send SIGKILL and raise `ProcessFailed`."""
        self.terminate()
        if not self.wait_or_kill(timeout_s):
            raise ProcessFailed(f"{self.name} did not stop within {timeout_s:g} s of SIGTERM\n{self.tail()}")
        return self.exit_code or 0

    def crashed(self) -> bool:
        """Return True, once per run, if the process exited without a call to `kill` or `terminate`."""
        crashed = self._child is not None and not self.running and not self._exit_expected
        self._exit_expected = self._exit_expected or crashed
        return crashed

    def expect_running(self) -> None:
        """Raise `ProcessFailed` if the process is not running."""
        if not self.running:
            raise ProcessFailed(f"{self.name} exited with exit code {self.exit_code}\n{self.tail()}")

    def read_lines(self) -> list[str]:
        """Return the lines that the current run has logged since the last call.

        An unterminated last line is returned only after the process has exited.
        """
        exited = not self.running  # Checked first, so that the read includes the final output.
        data = self._read_log(self._read_offset)
        if not exited:
            data = data[: data.rfind(b"\n") + 1]
        self._read_offset += len(data)
        return data.decode(errors="replace").removesuffix("\n").split("\n") if data else []

    def becomes_ready(self) -> bool:
        """Return True, once per run, when the node has logged its `ready` line.

        Connecting to the node's port would prove nothing, because another process may be listening there.
        """
        if self.ready:
            return False
        self.ready = any(line.startswith("ready ") for line in self.read_lines())
        return self.ready

    def exit_reason(self) -> list[str]:
        """Return the last `comity: ...` error message of the current run, or else its last log lines."""
        lines = self._read_log(self._run_offset)[-EXIT_REASON_BYTES:].decode(errors="replace").splitlines()
        reasons = [line.removeprefix("comity: ") for line in lines if line.startswith("comity: ")]
        return reasons[-1:] or lines[-EXIT_REASON_LINES:]

    def output(self) -> str:
        """Return all that the latest run has logged."""
        return self._read_log(self._run_offset).decode(errors="replace")

    def tail(self, lines: int = 12) -> str:
        """Return the last lines of the log, which may include those of earlier runs."""
        return "\n".join(self._read_log(0).decode(errors="replace").splitlines()[-lines:])

    def _read_log(self, offset: int) -> bytes:
        try:
            with self.log.open("rb") as log:
                log.seek(offset)
                return log.read()
        except OSError:
            return b""

    def _signal(self, number: signal.Signals) -> bool:
        pid = self.pid
        if pid is None:
            return False
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            return False
        return True


def wait_until(condition: Callable[[], object], timeout_s: float, what: str, pause_s: float = 0.02) -> None:
    """Poll `condition` until it returns a true value. Raise `TimeoutError` with `what` once a `Stopwatch`
    shows `timeout_s`.
    """
    if not any(condition() for _ in attempts(timeout_s, pause_s, Stopwatch().elapsed_s)):
        raise TimeoutError(f"waited {timeout_s:g} s for {what}")
