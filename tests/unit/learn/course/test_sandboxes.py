"""The processes in which solutions run."""

import os
import signal
from contextlib import closing
from pathlib import Path

import pytest
from tests.stalls import is_paused, lineages
from tests.support.waiting import until

from comity.learn.course.sandboxes import Sandboxes


@pytest.mark.slow
def test_paused_solution_is_not_taken_for_one_that_has_exited():
    before = lineages(os.getpid())
    with closing(Sandboxes(b"def answer(): return 42", 10)) as sandboxes:
        load = ("__init__", ["", [], False, "null", 0])
        sandboxes.call(1, *load)
        ((supervisor, solution),) = [
            each for each in lineages(os.getpid()) if len(each) == 2 and each not in before
        ]
        status = Path(f"/proc/{supervisor}/status")
        os.kill(solution, signal.SIGSTOP)
        until("the pause", lambda: is_paused(solution))
        os.kill(supervisor, signal.SIGCHLD)  # The pause sends one too, at a time that the test cannot see.
        until("the signal's delivery", lambda: "ShdPnd:\t0000000000000000" in status.read_text())
        sandboxes.kill(1)
        assert not sandboxes.call(1, *load).fatal
        assert sandboxes.call(1, "answer", []).result == 42
