"""Keeps other threads from running during a test."""

import functools
import sys
import time

LONGER_THAN_A_TEST_S = 60.0


def alone(test):
    """Let `test` keep the GIL unless it blocks, because `tracemalloc` counts what any thread allocates."""

    @functools.wraps(test)
    def run_alone(**arguments):
        interval_s = sys.getswitchinterval()
        sys.setswitchinterval(LONGER_THAN_A_TEST_S)
        try:
            time.sleep(0)  # A thread that already waits for the GIL would take it after the former interval.
            test(**arguments)
        finally:
            sys.setswitchinterval(interval_s)

    return run_alone
