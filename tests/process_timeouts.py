"""A pytest plugin that measures the timeouts of `subprocess` with a `Stopwatch`.

It wraps the two methods that `subprocess.run` and its relatives use. Simulations need it too: CI runs them at
the lowest priority, and some of them start a subprocess.
"""

import subprocess
from functools import partial
from subprocess import Popen

import pytest

from comity.ops.stopwatch import Stopwatch

SLICE_S = 1.0
"""Most calls end within their first slice, and need no stopwatch."""
_wait, _communicate = Popen.wait, Popen.communicate


def _in_slices(first, further, timeout_s):
    """Call `first` and then `further` with short timeouts, until one returns or `timeout_s` has passed."""
    if timeout_s is None or timeout_s <= SLICE_S:
        return first(timeout_s)
    attempt, watch = first, None
    while True:
        try:
            return attempt(SLICE_S)
        except subprocess.TimeoutExpired as expired:
            attempt, watch = further, watch or Stopwatch()
            if SLICE_S + watch.elapsed_s() >= timeout_s:
                expired.timeout = timeout_s
                raise


def wait(process, timeout=None):
    attempt = partial(_wait, process)
    return _in_slices(attempt, attempt, timeout)


def communicate(process, input=None, timeout=None):  # noqa: A002 - the signature is Popen's
    return _in_slices(partial(_communicate, process, input), partial(_communicate, process, None), timeout)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol():
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(Popen, "wait", wait)
        patches.setattr(Popen, "communicate", communicate)
        return (yield)
