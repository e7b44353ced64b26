"""Threads that run one at a time on a virtual clock, so that a test of threaded code is deterministic."""

import math
import threading
from collections import deque
from contextlib import suppress
from functools import partial
from queue import Empty


class VirtualThreads:
    """Stands in for the modules `time`, `threading` and `queue`.

    The threads run while the test waits, each until it waits itself. Then `tick` advances `monotonic`.
    """

    def __init__(self, monotonic, tick):
        self.monotonic, self._tick = monotonic, tick
        self.alive, self.current = [], None
        self.Thread, self.Timer = partial(_Thread, self), partial(_Timer, self)
        self.Event, self.SimpleQueue = partial(_Event, self), partial(_Queue, self)

    def wait(self, condition, timeout_s=math.inf):
        """Return whether the condition holds in time. An exception in a thread is raised in the test."""
        until_s = self.monotonic() + timeout_s

        def is_due():
            return condition() or self.monotonic() >= until_s

        if self.current:
            self.current.block(is_due)
        while not is_due():
            if ready := next((each for each in self.alive if each.is_due()), None):
                ready.resume()
            else:
                self._tick()
        return bool(condition())

    def sleep(self, seconds):
        self.wait(bool, seconds)

    def close(self):
        while self.alive:
            self.alive[0].is_killed = True
            self.alive[0].resume()


class _Thread:
    def __init__(self, threads, target, args=(), **_):
        self._threads, self._work = threads, partial(target, *args)
        self._resumed, self._blocked = threading.Semaphore(0), threading.Semaphore(0)
        self.is_due, self.is_killed, self._error = lambda: True, False, None

    def start(self):
        self._threads.alive.append(self)
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self):
        self._resumed.acquire()
        try:
            with suppress(SystemExit):
                self._work()
        except Exception as error:  # noqa: BLE001
            self._error = error
        self._threads.alive.remove(self)
        self._blocked.release()

    def resume(self):
        self._threads.current = self
        self._resumed.release()
        self._blocked.acquire()
        self._threads.current = None
        if self._error:
            raise self._error

    def block(self, is_due):
        self.is_due = is_due
        self._blocked.release()
        self._resumed.acquire()
        if self.is_killed:
            raise SystemExit

    def is_alive(self):
        return self in self._threads.alive

    def join(self, timeout_s):
        return self._threads.wait(lambda: not self.is_alive(), timeout_s)


class _Timer(_Thread):
    def __init__(self, threads, delay_s, work):
        cancelled = _Event(threads)
        super().__init__(threads, lambda: cancelled.wait(delay_s) or work())
        self.cancel = cancelled.set


class _Event(threading.Event):
    def __init__(self, threads):
        super().__init__()
        self.wait = partial(threads.wait, self.is_set)


class _Queue:
    def __init__(self, threads):
        self._threads, self._items = threads, deque()
        self.put = self._items.append

    def get(self, timeout):
        if not self._threads.wait(lambda: self._items, timeout):
            raise Empty
        return self._items.popleft()
