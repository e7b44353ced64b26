"""A pytest plugin that prints the CPU time of the costliest test files: `--cpu-times 10`.

A process counts once it has been waited for, so a shared cluster counts for the test that stops it.
Processes that detach themselves, as PostgreSQL does, are left out.
"""

import os
from collections import Counter

import pytest


def _cpu_s():
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


class CpuTimes:
    """Workers attach the time to each report, and the process that prints the summary adds them up."""

    def __init__(self, count):
        self._count = count
        self._counted_s = 0.0
        self._cpu_s = Counter()
        self._elapsed_s = Counter()

    def pytest_collection_finish(self):
        self._counted_s = _cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        now_s = _cpu_s()
        report.cpu_s, self._counted_s = now_s - self._counted_s, now_s
        return report

    def pytest_runtest_logreport(self, report):
        # The report of a worker that has crashed has no time.
        self._cpu_s[report.fspath] += getattr(report, "cpu_s", 0.0)
        self._elapsed_s[report.fspath] += report.duration

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.section(f"costliest files, of {self._cpu_s.total():.0f} s of CPU time")
        for path, cpu_s in self._cpu_s.most_common(self._count):
            terminalreporter.line(f"{cpu_s:7.1f} s CPU {self._elapsed_s[path]:7.1f} s elapsed  {path}")


def pytest_addoption(parser):
    parser.addoption("--cpu-times", type=int, metavar="N", help="list the N files that use most CPU time")


def pytest_configure(config):
    if count := config.getoption("cpu_times"):
        config.pluginmanager.register(CpuTimes(count))
