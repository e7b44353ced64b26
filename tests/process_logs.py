"""A pytest plugin that adds the ends of the logs to a failed test of real processes.

The files are gone after a run of CI, and a rare failure may not recur.
"""

import os
from pathlib import Path

import pytest

FILES, LINES, COLUMNS = 4, 12, 240


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.failed and call.when == "call" and item.get_closest_marker("processes"):
        report.sections.append(("Load average", f"{os.getloadavg()[0]:.1f} on {os.cpu_count()} cores"))
        if directory := item.funcargs.get("tmp_path"):
            report.sections += [(f"End of {log}", _end_of(log)) for log in _newest_logs(directory)]
    return report


def _newest_logs(directory):
    """The logs of processes are at most one folder down. Deeper ones belong to data directories."""
    logs = [*directory.glob("*.log"), *directory.glob("*/*.log")]
    return sorted(filter(Path.is_file, logs), key=os.path.getmtime)[-FILES:]


def _end_of(log):
    return "\n".join(line[:COLUMNS] for line in log.read_text(errors="replace").splitlines()[-LINES:])
