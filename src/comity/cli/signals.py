"""Lets a command clean up when it is terminated."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager

TERMINATING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
TERMINATING_BY_DEFAULT = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGXCPU)
"""The signals that end a process only because it has no other use for them."""


@contextmanager
def exit_on_termination() -> Iterator[None]:
    """Turn the signals that end a process into `SystemExit`, or `KeyboardInterrupt` for SIGINT.

    A signal that is ignored, as under nohup, stays ignored.
    """
    numbers = [each for each in TERMINATING if signal.getsignal(each) != signal.SIG_IGN]
    numbers += [each for each in TERMINATING_BY_DEFAULT if signal.getsignal(each) == signal.SIG_DFL]
    is_ending = False

    def exit_once(number: int, _: object) -> None:
        nonlocal is_ending
        if not is_ending:  # A second signal must not interrupt the clean-up.
            is_ending = True
            raise KeyboardInterrupt if number == signal.SIGINT else SystemExit(128 + number)

    previous = {each: signal.signal(each, exit_once) for each in numbers}
    try:
        yield
    finally:
        for each, handler in previous.items():
            signal.signal(each, handler)
