"""One real thread that runs only while it has the baton, and the watch for a call that really blocks."""

import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextvars import Context
from functools import partial
from pathlib import Path
from types import FrameType

from comity.blocks.programs.core import hooks
from comity.blocks.programs.core.frames import is_own_file
from comity.blocks.programs.process.lives import LIFE, Life

STUCK_S = 3.0
"""A thread that keeps the baton for this many real seconds without computing waits for something real."""
SPINNING_S = 120.0
"""A thread that computes for this many seconds without blocking probably waits for another in a loop."""
_IDLE_S = 0.005
_take = type(threading.Lock()).acquire
"""The real method, which a run replaces."""


def closed_gate() -> threading.Lock:
    """Return a lock that is already held."""
    gate = threading.Lock()
    _take(gate)
    return gate


def _cpu_s(ident: int) -> float:
    if hasattr(time, "pthread_getcpuclockid"):
        return time.clock_gettime(time.pthread_getcpuclockid(ident))
    return time.process_time()


class Strand:
    """The simulation's side of a `threading.Thread`."""

    def __init__(self, thread: threading.Thread, life: Life) -> None:
        self.thread, self.life = thread, life
        self.context = Context()
        """That of the callbacks which give it a turn."""
        self.context.run(LIFE.set, life)
        self.is_done = False
        self.last_steps: dict[object, Callable[[], object]] = {}
        """What it does when it is killed, so that it blocks no other thread."""
        self.exits: list[Callable[[], None]] = []
        """What it does instead when it ends by itself."""
        self.awaited: object = None
        """The condition or queue for which it waits, or has waited last."""
        self._gate, self._back = closed_gate(), closed_gate()
        self._is_abandoned = False

    # -- on its own thread

    def _live(self, run: Callable[[], None]) -> None:
        try:
            LIFE.set(self.life)
            self.park()
            run()
        except BaseException as error:  # noqa: BLE001
            if not (self.life.is_over or self._is_abandoned or isinstance(error, SystemExit)):
                self._report(error)
        finally:
            while self.exits and not (self.is_done or self._is_abandoned):
                self.exits.pop()()
            self.exits.clear()
            self.is_done = True
            vars(self.thread).pop("run", None)
            self._back.release()

    def _report(self, error: BaseException) -> None:
        """Log an uncaught error or fail the run, and tell the program's `threading.excepthook`."""
        message = f"Exception in thread {self.thread.name} of process {self.life.machine.name}"
        self.life.loop.default_exception_handler({"message": message, "exception": error})
        hook = threading.excepthook
        is_of_pytest = str(getattr(getattr(hook, "func", hook), "__module__", "")).startswith("_pytest")
        if is_of_pytest or hook is threading.__excepthook__:
            if not (self.life.loop.is_ending or self.life.was_struck):
                error.add_note(f"not handled: {message}")
                self.life.loop.fail(error)
        else:
            try:
                hook(threading.ExceptHookArgs((type(error), error, error.__traceback__, self.thread)))
            except BaseException as failure:  # noqa: BLE001
                if not (self.life.is_over or self._is_abandoned or isinstance(failure, SystemExit)):
                    self.life.loop.fail(failure)

    def park(self) -> None:
        """Hand the baton back, and wait for it. This does not return if the process is killed."""
        self._back.release()
        _take(self._gate)
        if self.life.is_over:
            self.die()

    def die(self) -> None:
        """End the thread, and run no more of the program's code."""
        self.is_done = True
        self._take_last_steps()
        hooks.unwind(Strand._live.__code__, self.life.loop.remains)

    def _take_last_steps(self) -> None:
        while self.last_steps:
            self.last_steps.popitem()[1]()

    # -- on the thread that has the baton

    def start(self, start: Callable[[threading.Thread], None]) -> None:
        """Start the real thread, which parks at once."""
        vars(self.thread)["run"] = partial(self._live, self.thread.run)
        with hooks.as_daemon(self.thread):
            start(self.thread)
        _take(self._back)

    def await_parking(self) -> None:
        """Wait for the end of a turn that a fork has interrupted."""
        _take(self._back)

    def take_turn(self) -> str | None:
        """Let it run until it parks or ends. If it does neither, say what it does instead."""
        self._gate.release()
        if not _take(self._back, True, STUCK_S / 3) and (trouble := self._watch()):
            return trouble
        if self.is_done:
            self.thread.join(STUCK_S)  # Its thread-local objects are destroyed while it has the baton.
        return None

    def _watch(self) -> str | None:
        assert self.thread.ident is not None
        try:
            first_s = last_s = _cpu_s(self.thread.ident)
            while not _take(self._back, True, STUCK_S * 2 / 3):
                before_s, last_s = last_s, _cpu_s(self.thread.ident)
                if self._is_debugged():
                    continue
                if last_s - before_s < _IDLE_S:
                    return "a call that really blocks"
                if last_s - first_s > SPINNING_S:
                    return "a loop that never blocks"
        except OSError:  # It has ended, and so has its clock.
            _take(self._back)
        return None

    def _is_debugged(self) -> bool:
        modules = {frame.f_globals.get("__name__") for frame in self._frames()}
        return "pydevd" in sys.modules or not modules.isdisjoint({"bdb", "pdb"})

    def abandon(self) -> None:
        """Give up a thread that has not parked. It ends when its call returns, before its next line."""
        self._is_abandoned = True
        hooks.unwind_later(self.thread, Strand._live.__code__)
        self._take_last_steps()

    def _frames(self) -> list[FrameType]:
        innermost = hooks.frame_of(self.thread)
        return [frame for frame, _ in traceback.walk_stack(innermost)] if innermost else []

    def stack(self) -> traceback.StackSummary:
        """Return its calls outside this package and `threading`, the outermost first."""
        shown = [
            frame
            for frame in reversed(self._frames())
            if not is_own_file(file := frame.f_code.co_filename) and file != threading.__file__
        ]
        return traceback.StackSummary.extract((frame, frame.f_lineno) for frame in shown)

    def place(self) -> str:
        """Return its outermost and innermost calls in one line."""
        places = [f"{each.name} ({Path(each.filename).name}:{each.lineno})" for each in self.stack()]
        if len(places) > 5:
            places[3:-2] = ["..."]
        return " > ".join(places) or "not in the program's code"
