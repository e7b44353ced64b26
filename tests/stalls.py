"""A pytest plugin: `--stalls SEED` pauses the tests' processes at random, as an overloaded machine does.

The seed and a test's name fix the times and lengths of its stalls. What the processes are doing at those
times still varies between runs. The plugin reads /proc, so it needs Linux.

A second SIGSTOP has no effect, and one SIGCONT undoes both. Three rules keep a stall from ending a pause
that someone else began:

- A process that is already paused is left alone.
- A stall ends before the test sends SIGSTOP or SIGCONT.
- A process stalls together with its ancestors below pytest, so none of them can send those signals meanwhile.
  For the same reason, a shell never sees that its job has stopped.
"""

import os
import random
import signal
import subprocess
import threading
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic, sleep

import pytest
from tests.forks import FORKER

MEAN_GAP_S = 0.7
SHORT_STALL_S = (0.02, 0.4)
LONG_STALL_S = (1.0, 1.5)
"""Longer than the default election timeout."""
LONG_SHARE = 0.07
STOP_TIMEOUT_S = 0.5
WATCHDOG = ("/bin/sh", "-c", 'while read line; do pids=$line; done; [ -z "$pids" ] || kill -s CONT $pids')
"""Resumes the processes on its last line of input when that input closes, even if pytest was killed."""


def schedule(seed, test):
    """Yield, for each stall, the gap before it, its length, and a fraction that chooses its process."""
    rng = random.Random(f"{seed} {test}")
    shortest, longest = SHORT_STALL_S
    while True:
        is_long = rng.random() < LONG_SHARE
        length_s = rng.uniform(*LONG_STALL_S) if is_long else shortest * (longest / shortest) ** rng.random()
        yield rng.expovariate(1 / MEAN_GAP_S), length_s, rng.random()


def _read(path):
    """Return a file of /proc, or "" if its process has exited."""
    try:
        return Path("/proc", path).read_text(errors="replace")
    except OSError:
        return ""


def _stat(path):
    """Return the fields that follow the name of a process or thread: its state, its parent, and so on."""
    return _read(f"{path}/stat").rpartition(")")[2].split()


def _thread_states(pid):
    try:
        return {
            state for thread in os.listdir(f"/proc/{pid}/task") for state in _stat(f"{pid}/task/{thread}")[:1]
        }
    except OSError:
        return set()


def is_paused(pid):
    """Return whether a process has stopped, or has a SIGSTOP pending."""
    pending = _read(f"{pid}/status").partition("ShdPnd:")[2].split()[:1]
    # In this order, a signal that is delivered between the two reads is seen by both.
    return any(int(mask, 16) >> (signal.SIGSTOP - 1) & 1 for mask in pending) or "T" in _thread_states(pid)


def lineages(root):
    """Return, for each living descendant of `root`, the process IDs from a child of `root` down to it."""
    children = {}
    for pid in sorted(int(name) for name in os.listdir("/proc") if name.isdigit()):
        if (fields := _stat(pid)) and fields[0] != "Z":
            children.setdefault(int(fields[1]), []).append(pid)
    found = [[pid] for pid in children.get(root, ())]
    for lineage in found:
        found.extend([*lineage, pid] for pid in children.get(lineage[-1], ()))
    return found


class Staller:
    """Pauses one descendant of this process at a time. Until `close`, it wraps `os.kill` and `os.killpg`.

    `spared` returns the IDs of children that are no part of a test, and would only divert the stalls.
    """

    def __init__(self, spared=set):
        self._spared = spared
        self._lock = threading.RLock()
        self._stalled = []
        self._pid = os.getpid()
        self._kill = os.kill
        self._watchdog = subprocess.Popen(
            WATCHDOG, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, bufsize=0, start_new_session=True
        )
        self._patches = pytest.MonkeyPatch()
        for name in ("kill", "killpg"):
            self._patches.setattr(os, name, self._after_stall(getattr(os, name)))

    def _after_stall(self, send):
        def send_after_stall(target, number):
            if number not in (signal.SIGSTOP, signal.SIGCONT) or os.getpid() != self._pid:
                return send(target, number)
            with self._lock:
                self.resume()
                return send(target, number)

        return send_after_stall

    def candidates(self):
        spared = {self._watchdog.pid, *self._spared()}
        return [lineage for lineage in lineages(self._pid) if lineage[0] not in spared]

    def pause(self, lineage):
        """Pause the processes in order, as far as that is safe, and return the IDs of those that stall."""
        with self._lock:
            for pid in lineage:
                if is_paused(pid):
                    break
                self._set_stalled([pid, *self._stalled])
                with suppress(ProcessLookupError, PermissionError):
                    self._kill(pid, signal.SIGSTOP)
                if pid == lineage[-1] or not self._stops(pid):
                    break
            return self._stalled[::-1]

    @staticmethod
    def _stops(pid):
        deadline_s = monotonic() + STOP_TIMEOUT_S
        while (states := _thread_states(pid) - {"Z"}) - {"T"} and monotonic() < deadline_s:
            sleep(0.001)
        return states == {"T"}

    def resume(self):
        """End the current stall, if there is one. Children resume before their parents."""
        with self._lock:
            for pid in self._stalled:
                with suppress(ProcessLookupError, PermissionError):
                    self._kill(pid, signal.SIGCONT)
            self._set_stalled([])

    def _set_stalled(self, pids):
        self._stalled = pids
        self._watchdog.stdin.write(" ".join(map(str, pids)).encode() + b"\n")

    @contextmanager
    def stalling(self, stalls):
        """Follow a schedule in the background, and yield a list that gains a line for each stall."""
        log, done, began_s = [], threading.Event(), monotonic()

        def run():
            for gap_s, length_s, choice in stalls:
                if done.wait(gap_s):
                    return
                if not (candidates := self.candidates()):
                    continue
                try:
                    if pids := self.pause(candidates[int(choice * len(candidates))]):
                        command = " ".join(_read(f"{pids[-1]}/cmdline").replace("\0", " ").split())
                        log.append(
                            f"at {monotonic() - began_s:.2f} s for {length_s:.2f} s: "
                            f"{pids} {command.rpartition('python -m ')[2][:120]}"
                        )
                        done.wait(length_s)
                finally:
                    self.resume()

        thread = threading.Thread(target=run, name="stalls", daemon=True)
        thread.start()
        try:
            yield log
        finally:
            done.set()
            thread.join()

    def close(self):
        self.resume()
        self._patches.undo()
        self._watchdog.stdin.close()
        # A forked child may still hold the pipe, so the watchdog may not see its end.
        self._watchdog.kill()
        self._watchdog.wait()


class StallPlugin:
    """Stalls run in the worker. Their count travels in a report, which xdist sends to the summary."""

    def __init__(self, seed):
        self._seed = seed
        self._staller = None
        self._log = []
        self._counts = []

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        forker = item.config.stash.get(FORKER, None)
        self._staller = self._staller or Staller(forker.server_pids if forker else set)
        with self._staller.stalling(schedule(self._seed, item.nodeid)) as self._log:
            return (yield)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if report.failed:
            title = f"Stalls of seed {self._seed}, up to {call.when}"
            report.sections.append((title, "\n".join(self._log) or "none"))
        if call.when == "teardown":
            report.stalls = len(self._log)
        return report

    def pytest_runtest_logreport(self, report):
        if count := getattr(report, "stalls", 0):
            self._counts.append(count)

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.write_line(
            f"injected {sum(self._counts)} stalls into {len(self._counts)} tests, with seed {self._seed}"
        )

    def pytest_unconfigure(self):
        if self._staller:
            self._staller.close()


def pytest_addoption(parser):
    parser.addoption("--stalls", type=int, metavar="SEED", help="pause the tests' processes at random")


def pytest_configure(config):
    if (seed := config.getoption("--stalls")) is not None:
        if not Path("/proc/self/task").exists():
            raise pytest.UsageError("--stalls needs Linux")
        config.pluginmanager.register(StallPlugin(seed))
