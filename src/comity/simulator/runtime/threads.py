"""Blocking code in virtual time. Each thread is a greenlet that the event loop resumes."""

import math
from collections.abc import Callable
from typing import Any

import greenlet

from comity.simulator.runtime.event_loop import EventLoop
from comity.units import SECOND_NS


class Threads:
    """The threads of one simulated process. Each runs until it waits, and its exceptions end the run."""

    def __init__(self, world: EventLoop) -> None:
        self.world = world
        self.is_killed = False
        self.paused_until_ns = 0
        self._turns: dict[Any, int] = {}
        """How often each live thread has been resumed. A wake-up for an earlier turn is ignored."""

    def __len__(self) -> int:
        return len(self._turns)

    def start(self, work: Callable[[], object]) -> None:
        """Run `work` on a new thread."""
        self.check_alive()
        self._turns[thread := greenlet.greenlet(work)] = 0
        self.world.after(0, self._resume, thread, 0)

    def _resume(self, thread: Any, turn: int) -> None:
        if self._turns.get(thread) != turn:
            return
        if self.world.now_ns < self.paused_until_ns:
            self.world.at(self.paused_until_ns, self._resume, thread, turn)
            return
        self._turns[thread] += 1
        thread.parent = greenlet.getcurrent()
        thread.switch()
        if thread.dead:
            del self._turns[thread]

    def waker(self) -> Callable[[], None]:
        """Return a function that ends the calling thread's next `sleep` early."""
        self.check_alive()
        turn = self._turns[thread := greenlet.getcurrent()]
        return lambda: self.world.after(0, self._resume, thread, turn)

    def sleep(self, seconds: float) -> None:
        """Suspend the calling thread."""
        self.check_alive()
        thread = greenlet.getcurrent()
        if seconds != math.inf:
            delay_ns = 1 + math.ceil(max(0.0, seconds) * SECOND_NS)
            self.world.after(delay_ns, self._resume, thread, self._turns[thread])
        thread.parent.switch()

    def check_alive(self) -> None:
        """Keep the `finally` blocks of a killed thread from having an effect outside the process."""
        if self.is_killed:
            raise greenlet.GreenletExit

    def kill(self) -> None:
        """End all threads. None of them may be the caller."""
        self.is_killed, threads, self._turns = True, self._turns, {}
        for thread in threads:
            if not thread.dead:
                thread.parent = greenlet.getcurrent()
                thread.throw()


class Event:
    """Like `threading.Event`."""

    def __init__(self, threads: Threads) -> None:
        self._threads, self._is_set = threads, False
        self._wakers: list[Callable[[], None]] = []

    def set(self) -> None:
        self._is_set = True
        for wake in self._wakers:
            wake()

    def clear(self) -> None:
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def wait(self, timeout_s: float = math.inf) -> bool:
        if not self._is_set:
            self._wakers.append(wake := self._threads.waker())
            self._threads.sleep(timeout_s)
            self._wakers.remove(wake)
        return self._is_set


class Lock:
    """Like `threading.Lock`, for a `with` statement."""

    def __init__(self, threads: Threads) -> None:
        self._free = Event(threads)
        self._free.set()

    def __enter__(self) -> None:
        while not self._free.wait():
            pass
        self._free.clear()

    def __exit__(self, *_: object) -> None:
        self._free.set()
