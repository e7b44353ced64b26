"""A stopwatch leaves out the time in which the machine starves the processes, and nothing else."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from tests.support.waiting import until

from comity.ops import stopwatch
from comity.ops.processes import wait_until
from comity.ops.stopwatch import Sample, Stopwatch, ThreadTimes, starved_s, take_sample


@pytest.mark.parametrize(
    ("threads", "disk_wait_s", "expected_s"),
    [
        pytest.param([(0, 0)], 0, 0, id="a thread that sleeps"),
        pytest.param([(10, 0)], 0, 0, id="a thread that loops"),
        pytest.param([(2, 8)], 0, 8, id="a busy thread with a fifth of a CPU"),
        pytest.param([(5, 5)] * 3, 0, 5, id="busy threads side by side"),
        pytest.param([(0.5, 2)] * 4, 0, 8, id="threads that take turns"),
        pytest.param([(0.1, 0.9), (0, 0)], 0, 0.9, id="a starved thread that mostly sleeps"),
        pytest.param([(1, 1)], 7, 7, id="a slow disk"),
        pytest.param([(0, 25)], 0, 9, id="no CPU at all"),
        pytest.param([], 10, 9, id="a disk that hangs"),
    ],
)
def test_share_of_ten_seconds_that_does_not_count(threads, disk_wait_s, expected_s):
    earlier = Sample(100, {str(each): ThreadTimes(3, 4) for each in range(9)}, 50)
    times = {str(each): ThreadTimes(3 + ran, 4 + queued) for each, (ran, queued) in enumerate(threads)}
    assert starved_s(earlier, Sample(110, times, 50 + disk_wait_s)) == pytest.approx(expected_s)


def test_system_without_the_counters_shows_real_time(monkeypatch):
    monkeypatch.setattr(os, "getpid", lambda: -1)
    assert take_sample().threads == {}
    assert starved_s(Sample(0, {}, 0), Sample(10, {}, 0)) == 0


needs_counters = pytest.mark.skipif(not Path("/proc/self/schedstat").exists(), reason="needs Linux")
WORK = """
import os, sys, time
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
end_s = time.process_time() + float(sys.argv[1])
while time.process_time() < end_s:
    pass
"""


@contextmanager
def crowd(count, cpu_s):
    """Yield children that share one CPU, and each need this much of it."""
    with ExitStack() as stack:
        children = []
        for _ in range(count):
            children.append(stack.enter_context(subprocess.Popen([sys.executable, "-ISc", WORK, str(cpu_s)])))
            stack.callback(children[-1].kill)
        yield children


@pytest.mark.slow
@needs_counters
@pytest.mark.parametrize(
    "wait",
    [
        lambda child, limit_s: until("the exit", lambda: child.poll() == 0, limit_s),
        lambda child, limit_s: wait_until(lambda: child.poll() == 0, limit_s, "the exit"),
    ],
    ids=["until", "wait_until"],
)
def test_wait_for_starved_processes_outlasts_its_limit(wait):
    began_s = time.monotonic()
    with crowd(8, 0.14) as children:
        wait(children[-1], 1)
    assert time.monotonic() - began_s > 1


@pytest.mark.slow
@needs_counters
def test_wait_for_a_process_that_loops_ends():
    with crowd(1, 3600) as [child], pytest.raises(AssertionError, match=r"not within 0\.3 s: the exit"):
        until("the exit", lambda: child.poll() == 0, 0.3)


@pytest.mark.slow
@needs_counters
def test_sample_has_the_children_of_children():
    with subprocess.Popen(
        ["sh", "-c", "sh -c 'echo $$; read line'; true"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdout.readline().decode().strip() in take_sample().threads


def test_stopwatch_adds_up_what_its_samples_leave_out(monkeypatch):
    now_s = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    monkeypatch.setattr(stopwatch, "take_sample", lambda: Sample(now_s, {}, min(now_s, 4) / 2))
    watch = Stopwatch()
    for step_s, expected_s in (0.125, 0.125), (1.875, 1), (2, 2), (2, 4):
        now_s += step_s
        assert watch.elapsed_s() == expected_s
