"""Waits for a condition, in real time or in the virtual time of an in-memory cluster.

A `Stopwatch` measures the limits in real time, so they last longer while the machine starves the processes.
"""

import asyncio
import time

from comity.ops.stopwatch import Stopwatch

TIMEOUT_S = 30.0
LONGEST_PAUSE_S = 0.05


def until(what, probe, timeout_s=TIMEOUT_S, *, retry_on=(), pause_s=0.01):
    """Call `probe` until it returns a true value, and return that value. Fail with `what` on timeout.

    An exception in `retry_on` counts as a false value, and becomes the cause of the failure. `pause_s` is
    the first pause: raise it for an expensive probe.
    """
    cause, began_s = None, time.monotonic()
    for pause in _pauses(pause_s, timeout_s):
        time.sleep(pause)
        try:
            if answer := probe():
                return answer
        except retry_on as error:
            cause = error
    failure = AssertionError(f"not within {timeout_s:g} s: {what}")
    failure.add_note(f"With the time that starvation added, it waited {time.monotonic() - began_s:.1f} s.")
    raise failure from cause


async def async_until(probe, timeout_s=10.0):
    """Run the event loop until `probe` returns a true value."""
    for pause in _pauses(0.001, timeout_s):
        if pause:
            await asyncio.sleep(pause)
        if probe():
            return
    raise AssertionError(f"not within {timeout_s:g} s")


def _pauses(pause_s, timeout_s):
    """Yield the pause before each attempt. Pauses grow, so that a long wait costs little CPU."""
    yield 0
    watch = Stopwatch()
    while watch.elapsed_s() < timeout_s:
        yield pause_s
        pause_s = max(pause_s, min(pause_s * 1.2, LONGEST_PAUSE_S))


def run_until(advance, condition, what="the condition", within_ms=120_000):
    """Call `advance(milliseconds)` until the condition holds. Fail after `within_ms` of virtual time."""
    for _ in range(within_ms // 100):
        if condition():
            return
        advance(100)
    raise AssertionError(f"not within {within_ms} ms: {what}")
