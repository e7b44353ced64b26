"""The signal handlers, the mask and the alarm of one process."""

import errno
import inspect
import math
import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any

from comity.blocks.programs.core.callbacks import LoopState
from comity.units import SECOND_NS

_HARMLESS = {signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH}
"""Their default action is none."""
_UNCATCHABLE = {signal.SIGKILL, signal.SIGSTOP}
_NAMED = {int(each): each for each in signal.Signals}


def checked(number: int) -> int:
    """Return a signal's number, with its name if it has one, or raise as `signal.signal` does."""
    if not isinstance(number, int):
        raise TypeError(f"a signal must be an integer, not {number!r}")
    if not 0 < number < signal.NSIG:
        raise ValueError("signal number out of range")
    return _NAMED.get(number, number)


class Signals:
    """Starts as in a new Python process. `new_context` gives a context of the process."""

    def __init__(self, loop: LoopState, new_context: Callable[[], Context]) -> None:
        self._loop, self._new_context = loop, new_context
        self._handlers: dict[int, Any] = {
            signal.SIGINT: signal.default_int_handler,
            signal.SIGPIPE: signal.SIG_IGN,
        }
        self._callbacks: dict[int, Callable[[], object]] = {}
        self._pending: dict[int, None] = {}
        self._blocked: set[int] = set()
        self._alarm_ns: int | None = None
        self._interval_s = 0.0
        self.on_fatal: Callable[[int], None] = self._end_run
        """Takes the default action of a signal, which is to end the process."""
        self.on_error: Callable[[BaseException], None] = loop.fail
        """Takes what a handler has raised on the event loop, such as `SystemExit`."""
        self.main_thread: threading.Thread | None = None
        """The thread that calls `handle` while it waits. Without one, the event loop does."""
        self.handled_count = 0
        self.wakeup_fd = -1
        """As `signal.set_wakeup_fd` has set it."""

    def _end_run(self, number: int) -> None:
        name = getattr(number, "name", f"signal {number}")
        self._loop.fail(RuntimeError(f"{name} has ended the process main, which has no handler for it"))

    def end(self) -> None:
        """Forget the handlers, which would keep the objects of a dead process alive."""
        self._handlers.clear()
        self._callbacks.clear()
        self._pending.clear()
        self._alarm_ns = None

    def start_in_child(self, thread: threading.Thread) -> None:
        """Keep what a fork keeps, which is the handlers and the mask. `thread` has forked."""
        self._pending.clear()
        self._callbacks.clear()
        self._alarm_ns, self.main_thread = None, thread

    # -- handlers

    def handler(self, number: int) -> Any:
        """Do as `signal.getsignal`."""
        return self._handlers.get(checked(number), signal.SIG_DFL)

    def set_handler(self, number: int, handler: Any) -> Any:
        """Do as `signal.signal`."""
        previous = self.handler(number)
        if not (callable(handler) or handler in (signal.SIG_DFL, signal.SIG_IGN)):
            raise TypeError("signal handler must be signal.SIG_IGN, signal.SIG_DFL, or a callable object")
        if number in _UNCATCHABLE:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._handlers[number] = handler if callable(handler) else signal.Handlers(handler)
        return previous

    def add_callback(self, number: int, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        """Do as `loop.add_signal_handler`. As in asyncio, a later `signal.signal` leaves it in place."""
        if inspect.iscoroutine(callback) or inspect.iscoroutinefunction(callback):
            raise TypeError("coroutines cannot be used with add_signal_handler()")
        if checked(number) in _UNCATCHABLE:
            raise RuntimeError(f"sig {number:d} cannot be caught")
        self._handlers[number] = lambda *_: None
        self._callbacks[number] = partial(callback, *args)

    def remove_callback(self, number: int) -> bool:
        """Do as `loop.remove_signal_handler`."""
        if self._callbacks.pop(checked(number), None) is None:
            return False
        self._handlers[number] = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        return True

    def mask(self, how: int, numbers: set[int]) -> set[int]:
        """Do as `signal.pthread_sigmask`."""
        previous = self._blocked
        masks: dict[int, set[int]] = {
            signal.SIG_BLOCK: previous | numbers,
            signal.SIG_UNBLOCK: previous - numbers,
            signal.SIG_SETMASK: numbers,
        }
        if how not in masks:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._blocked = masks[how] - _UNCATCHABLE
        return set(previous)

    # -- delivery

    @property
    def pending(self) -> set[int]:
        """The signals that have been sent, but not handled."""
        return set(self._pending)

    @property
    def is_due(self) -> bool:
        """Whether `handle` has something to do."""
        return bool(self._pending) and not self._blocked.issuperset(self._pending)

    def send(self, number: int) -> None:
        """Let the process handle a signal when it next runs."""
        self._pending[checked(number)] = None
        self._soon(self._handle_on_loop)

    def hand_to(self, thread: threading.Thread | None) -> None:
        """Let a thread handle the signals from now on, or else the event loop."""
        self.main_thread = thread
        if self.is_due:
            self._soon(self._handle_on_loop)

    def handle(self) -> bool:
        """Call the handlers that are due, which may raise, and return whether a signal was fatal."""
        while self.is_due:
            number = next(each for each in self._pending if each not in self._blocked)
            del self._pending[number]
            if callable(handler := self.handler(number)):
                if callback := self._callbacks.get(number):
                    self._soon(partial(self._call_back, callback))
                self.handled_count += 1
                if self.wakeup_fd != -1:
                    with suppress(OSError):
                        os.write(self.wakeup_fd, bytes([number]))
                handler(int(number), inspect.currentframe())
            elif handler is signal.SIG_DFL and number not in _HARMLESS:
                self._pending.clear()
                self.on_fatal(number)
                return True
        return False

    def _soon(self, call: Callable[[], None]) -> None:
        self._loop.call_soon(call, context=self._new_context())

    def _handle_on_loop(self) -> None:
        if self.main_thread is None:
            try:
                self.handle()
            except BaseException as error:  # noqa: BLE001
                self.on_error(error)

    def _call_back(self, callback: Callable[[], object]) -> None:
        try:
            callback()
        except SystemExit as error:
            self.on_error(error)

    # -- the alarm

    def timer(self) -> tuple[float, float]:
        """Do as `signal.getitimer` for `ITIMER_REAL`."""
        if self._alarm_ns is None:
            return 0.0, 0.0
        return max((self._alarm_ns - self._loop.world.now_ns) / SECOND_NS, 1e-6), self._interval_s

    def set_timer(self, delay_s: float, interval_s: float = 0.0) -> tuple[float, float]:
        """Do as `signal.setitimer` for `ITIMER_REAL`."""
        if delay_s < 0 or interval_s < 0:
            raise signal.ItimerError(errno.EINVAL, os.strerror(errno.EINVAL))
        previous, world = self.timer(), self._loop.world
        self._alarm_ns = world.now_ns + math.ceil(delay_s * SECOND_NS) if delay_s else None
        self._interval_s = float(interval_s)
        if self._alarm_ns is not None:
            world.at(self._alarm_ns, self._ring, self._alarm_ns)  # A callback would wait for a blocking call.
        return previous

    def _ring(self, due_ns: int) -> None:
        if due_ns == self._alarm_ns:
            self.set_timer(self._interval_s, self._interval_s)
            self.send(signal.SIGALRM)
