"""Lets a command clean up when it is terminated."""

import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

TERMINATING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
TERMINATING_BY_DEFAULT = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGXCPU)
"""The signals that end a process only because it has no other use for them."""
REPEAT_AFTER_S = 0.05


@contextmanager
def exit_on_termination() -> Iterator[None]:
    """Turn the signals that end a process into `SystemExit`, or `KeyboardInterrupt` for SIGINT.

    A signal that is ignored, as under nohup, stays ignored.
    """
    numbers = [each for each in TERMINATING if signal.getsignal(each) != signal.SIG_IGN]
    numbers += [each for each in TERMINATING_BY_DEFAULT if signal.getsignal(each) == signal.SIG_DFL]
    ending: tuple[int, BaseException] | None = None
    finished = threading.Event()

    def exit_once(number: int, _: object) -> None:
        nonlocal ending
        if ending is None:  # A second signal must not interrupt the clean-up.
            ending = number, KeyboardInterrupt() if number == signal.SIGINT else SystemExit(128 + number)
            raise ending[1]

    def repeat(thread: int, number: int, dropped: object) -> None:
        while not finished.wait(REPEAT_AFTER_S):
            if ending is not dropped:
                signal.pthread_kill(thread, number)
                return

    def repeat_if_dropped(dropped: sys.UnraisableHookArgs) -> None:
        """Python drops an exception that is raised while a finalizer runs."""
        nonlocal ending
        if ending is None or dropped.exc_value is not ending[1]:
            previous_hook(dropped)
            return
        threading.Thread(target=repeat, args=(threading.get_ident(), ending[0], ending)).start()
        ending = None  # This comes last, because Python also drops an exception that is raised in this hook.

    previous = {each: signal.signal(each, exit_once) for each in numbers}
    previous_hook, sys.unraisablehook = sys.unraisablehook, repeat_if_dropped
    try:
        yield
    finally:
        sys.unraisablehook = previous_hook
        finished.set()
        for each, handler in previous.items():
            signal.signal(each, handler)
