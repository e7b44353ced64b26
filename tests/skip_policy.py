"""A pytest plugin: a skipped test fails unless its reason is listed here, if `FORBID_SKIPS=true`.

Outside CI, a test that needs a missing program is skipped. In CI that would hide a failed installation.
"""

import os

import pytest

# Skip reason (its beginning) -> why CI accepts it.
ALLOWED_SKIPS = {
    "a simulation has one thread": "this concurrency test runs on the real backends only",
    "could not import 'ray'": "Ray is a large optional backend; the same tests run on loky and Dask",
    "cannot mount image files": "power cuts need loop devices and a C compiler, which a container may lack",
    "needs PID namespaces": "a container may forbid `unshare`",
}


def _fail_unlisted_skip(report):
    if report.skipped and not hasattr(report, "wasxfail") and os.environ.get("FORBID_SKIPS") == "true":
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(tuple(ALLOWED_SKIPS)):
            report.outcome = "failed"
            report.longrepr = f"skipped in CI, and not listed in tests/skip_policy.py: {reason}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _fail_unlisted_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return _fail_unlisted_skip((yield))
