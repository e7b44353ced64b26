"""A callback, and the part of the event loop that its processes share."""

import asyncio
from collections import deque
from contextvars import Context
from typing import Any

from comity.blocks.programs.core.preemption import Call
from comity.simulator.runtime.event_loop import EventLoop


def is_verdict(error: BaseException) -> bool:
    """Return whether it is or contains a failed assertion, or the like of `pytest.fail`."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_verdict, error.exceptions))
    return isinstance(error, AssertionError) or not isinstance(error, Exception | asyncio.CancelledError)


class Callback:
    """What `call_soon` and `call_at` return, with the public methods of `asyncio.TimerHandle`."""

    __slots__ = ("_when_s", "call", "context")

    def __init__(self, call: tuple[Any, ...], context: Context, when_s: float = 0) -> None:
        self.call, self.context, self._when_s = call, context, when_s

    def cancel(self) -> None:
        """Do not run it."""
        self.call = ()

    def cancelled(self) -> bool:
        """Return whether `cancel` was called."""
        return not self.call

    def when(self) -> float:
        """Return the time for which it was scheduled."""
        return self._when_s

    def get_context(self) -> Context:
        """Return the context in which it runs."""
        return self.context


class LoopState(asyncio.AbstractEventLoop):
    """What a process needs of its loop beyond asyncio's interface, which `loop.Loop` implements."""

    def __init__(self, world: EventLoop) -> None:
        self.world = world
        self.ready: deque[Callback] = deque()
        self.failure: BaseException | None = None
        """The first error that must end the run."""
        self.is_ending = False
        """Whether the program has ended, and the run cleans up."""
        self.shared_packages: set[str] = set()
        """Those that the test shares among its processes on purpose."""
        self.is_forked = False
        """Whether it is the copy in a forked child of a simulated process."""
        self.remains: list[object] = []
        """What killed processes have left. Destroying it would run their `finally` blocks."""

    def add_timer(self, time_ns: int, callback: Callback) -> None:
        """Make a callback ready at a time of the simulator."""
        raise NotImplementedError

    def give_way(self, call: Call) -> int:
        """Do as `Threads.give_way`."""
        raise NotImplementedError

    def fail(self, error: BaseException) -> None:
        """End the run with an error, unless there is an earlier one."""
        if self.failure is None:
            self.failure = error
