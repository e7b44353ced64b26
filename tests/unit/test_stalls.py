"""The stall injector pauses only the processes of a test, and ends only the pauses that it began."""

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from itertools import islice, repeat
from pathlib import Path

import pytest
from tests.stalls import Staller, is_paused, lineages, schedule
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the injector reads /proc")

ROOT = Path(__file__).parents[2]


@pytest.fixture
def staller():
    with closing(Staller()) as staller:
        yield staller


@pytest.fixture
def family():
    """The process IDs of a shell and of its child."""
    with subprocess.Popen(["sh", "-c", "sleep 60; exit"], start_new_session=True) as shell:
        try:
            ((child,),) = until("the shell has a child", lambda: lineages(shell.pid))
            yield [shell.pid, child]
        finally:
            os.killpg(shell.pid, signal.SIGKILL)


def paused(pids):
    return [is_paused(pid) for pid in pids]


def test_schedule_depends_only_on_seed_and_test():
    def first(seed, test):
        return list(islice(schedule(seed, test), 5))

    assert first(1, "a") == first(1, "a")
    assert first(2, "a") != first(1, "a") != first(1, "b")


def test_most_stalls_are_short_and_some_outlast_an_election_timeout():
    lengths = sorted(length_s for _, length_s, _ in islice(schedule(1, "a"), 1000))
    assert 0.01 < lengths[0] < lengths[500] < 0.2
    assert lengths[900] < 0.5 < 1 < lengths[960] < lengths[-1] <= 1.5


def test_candidates_are_descendants_without_the_watchdog(family):
    before = lineages(os.getpid())
    with closing(Staller()) as staller:
        candidates = staller.candidates()
    assert family in candidates
    assert family[:1] in candidates
    assert all(lineage in before for lineage in candidates)
    assert not {1, os.getpid(), os.getppid()} & {pid for lineage in candidates for pid in lineage}


def test_process_stalls_and_resumes_with_its_parent(staller, family):
    assert staller.pause(family) == family
    assert paused(family) == [True, True]
    staller.resume()
    assert paused(family) == [False, False]


@pytest.mark.parametrize("which", [0, 1])
@pytest.mark.parametrize("is_during_stall", [False, True])
def test_process_that_the_test_paused_stays_paused(staller, family, which, is_during_stall):
    steps = [lambda: os.kill(family[which], signal.SIGSTOP), lambda: staller.pause(family)]
    for step in reversed(steps) if is_during_stall else steps:
        step()
    staller.resume()
    assert paused(family) == [which == 0, which == 1]


def test_group_that_the_test_paused_during_a_stall_stays_paused(staller, family):
    staller.pause(family)
    os.killpg(family[0], signal.SIGSTOP)
    staller.resume()
    assert paused(family) == [True, True]


def test_process_that_has_exited_is_no_error(staller):
    with subprocess.Popen(["true"]) as process:
        pass
    staller.pause([process.pid])
    staller.resume()


def test_stall_ends_when_the_test_fails(staller, family, monkeypatch):
    monkeypatch.setattr(staller, "candidates", lambda: [family])
    with suppress(ZeroDivisionError), staller.stalling(repeat((0, 60, 0))) as log:
        until("a stall", lambda: log)
        assert paused(family) == [True, True]
        raise ZeroDivisionError
    assert paused(family) == [False, False]


@pytest.mark.slow
def test_stall_ends_when_pytest_is_killed(family):
    program = f"from tests.stalls import *; s = Staller(); print(s.pause({family}), flush=True); input()"
    with ExitStack() as stack:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        runner = stack.enter_context(subprocess.Popen([sys.executable, "-c", program], cwd=ROOT, **pipes))
        stack.callback(runner.kill)
        runner.stdout.readline()
        assert paused(family) == [True, True]
    until("both have resumed", lambda: not any(paused(family)))


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["0", "1"])
def test_failure_lists_its_stalls_and_summary_counts_them(pytester, monkeypatch, workers):
    pytester.makepyfile("""
        import subprocess
        from tests.stalls import is_paused
        from tests.support.waiting import until

        def test_stalled():
            with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
                until("a stall", lambda: is_paused(child.pid), pause_s=0.001)
            raise ZeroDivisionError
    """)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    plugins = ("--disable-plugin-autoload", "-p", "xdist", "-p", "tests.stalls")
    result = pytester.runpytest_subprocess(*plugins, "-n", workers, "--stalls", "7")
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["E*ZeroDivisionError", "*Stalls of seed 7, up to call*"])
    listed = re.findall(r"^at [\d.]+ s for [\d.]+ s: \[\d+\]", result.stdout.str(), re.MULTILINE)
    assert listed
    result.stdout.fnmatch_lines([f"injected {len(listed)} stalls into 1 tests, with seed 7"])
