"""Repeats an attempt until a deadline, in a thread that may block."""

import time
from collections.abc import Callable, Iterator


def attempts(timeout_s: float, pause_s: float, clock: Callable[[], float] | None = None) -> Iterator[None]:
    """Yield at once, and again after each pause, until an attempt has ended after the timeout.

    `clock` returns the seconds that count towards the timeout. The default is real time.
    """
    clock = clock or time.monotonic
    deadline_s = clock() + timeout_s
    yield
    while clock() < deadline_s:
        time.sleep(pause_s)
        yield
