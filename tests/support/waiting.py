"""Waits for a condition, in real time or in the virtual time of an in-memory cluster."""

import time

TIMEOUT_S = 30.0


def until(what, probe, timeout_s=TIMEOUT_S):
    """Call `probe` until it returns a true value, and return that value. Fail with `what` on timeout."""
    deadline, pause_s = time.monotonic() + timeout_s, 0.01
    while not (answer := probe()):
        assert time.monotonic() < deadline, f"not within {timeout_s:g} s: {what}"
        time.sleep(pause_s)
        pause_s = min(pause_s * 1.2, 0.1)
    return answer


def run_until(advance, condition, what="the condition", within_ms=120_000):
    """Call `advance(milliseconds)` until the condition holds. Fail after `within_ms` of virtual time."""
    for _ in range(within_ms // 100):
        if condition():
            return
        advance(100)
    raise AssertionError(f"not within {within_ms} ms: {what}")
