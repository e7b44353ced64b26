"""Repeats an attempt until a deadline, in a thread that may block."""

import time
from collections.abc import Iterator


def attempts(timeout_s: float, pause_s: float) -> Iterator[None]:
    """Yield at once, and again after each pause, until an attempt has ended after the timeout."""
    deadline_s = time.monotonic() + timeout_s
    yield
    while time.monotonic() < deadline_s:
        time.sleep(pause_s)
        yield
