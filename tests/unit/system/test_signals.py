"""A command that is terminated can clean up."""

import signal
import threading

import pytest
from tests.support.waiting import until

from comity.system.signals import REPEAT_AFTER_S, exit_on_termination


@pytest.mark.parametrize(
    ("first", "raised"),
    [(signal.SIGHUP, SystemExit), (signal.SIGUSR2, SystemExit), (signal.SIGINT, KeyboardInterrupt)],
)
def test_second_signal_does_not_interrupt_the_clean_up(first, raised):
    steps = []

    def command():
        with exit_on_termination():
            try:
                signal.raise_signal(first)
            finally:
                signal.raise_signal(signal.SIGINT)
                signal.raise_signal(signal.SIGTERM)
                steps.append("cleaned up")

    before = signal.signal(first, signal.SIG_DFL)  # The tests may run under nohup.
    try:
        with pytest.raises(raised):
            command()
        assert (steps, signal.getsignal(first)) == (["cleaned up"], signal.SIG_DFL)
    finally:
        signal.signal(first, before)


@pytest.mark.parametrize("stall_s", [0, 3 * REPEAT_AFTER_S], ids=["prompt", "stalled"])
def test_signal_that_arrives_in_a_finalizer_still_ends_the_command(stall_s, monkeypatch):
    start = threading.Thread.start
    monkeypatch.setattr(threading.Thread, "start", lambda thread: (start(thread), thread.join(stall_s)))

    class Connection:
        def __del__(self):
            signal.raise_signal(signal.SIGTERM)

    def command():
        with exit_on_termination():
            Connection()
            until("the command ends", lambda: False, timeout_s=10)

    with pytest.raises(SystemExit, match=str(128 + signal.SIGTERM)):
        command()
