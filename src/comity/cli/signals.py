"""Lets a command clean up when it is terminated."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def exit_on_termination() -> Iterator[None]:
    """Turn SIGTERM and SIGHUP into `SystemExit`. A signal that is ignored, as under nohup, stays ignored."""
    numbers = [each for each in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(each) != signal.SIG_IGN]

    def exit_once(number: int, _: object) -> None:
        for each in numbers:  # A second signal must not interrupt the clean-up.
            signal.signal(each, signal.SIG_IGN)
        raise SystemExit(128 + number)

    previous = {each: signal.signal(each, exit_once) for each in numbers}
    try:
        yield
    finally:
        for each, handler in previous.items():
            signal.signal(each, handler)
