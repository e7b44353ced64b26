"""The signal handlers, the mask and the alarm of one process."""

from __future__ import annotations

import errno
import inspect
import os
import signal
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any

from comity.blocks.programs.callbacks import LoopState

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
        self._alarm: Any = None
        self._interval_s = 0.0
        self.on_fatal: Callable[[int], None] = self._end_run
        """Takes the default action of a signal, which is to end the process."""
        self.on_error: Callable[[BaseException], None] = loop.fail
        """Takes what a handler has raised on the event loop, such as `SystemExit`."""
        self.has_main_thread = False
        """Whether a thread calls `handle` while it waits. Otherwise the event loop does."""

    def _end_run(self, number: int) -> None:
        name = getattr(number, "name", f"signal {number}")
        self._loop.fail(RuntimeError(f"{name} has ended the process main, which has no handler for it"))

    def end(self) -> None:
        """Forget the handlers, which would keep the objects of a dead process alive."""
        self._handlers.clear()
        self._callbacks.clear()
        self._pending.clear()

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
        if self.is_due:
            self._soon(self._handle_on_loop)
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

    def handle(self) -> None:
        """Call the handlers of the signals that are due. Their exceptions reach the caller."""
        while self.is_due:
            number = next(each for each in self._pending if each not in self._blocked)
            del self._pending[number]
            if callable(handler := self.handler(number)):
                if callback := self._callbacks.get(number):
                    self._soon(partial(self._call_back, callback))
                handler(int(number), inspect.currentframe())
            elif handler is signal.SIG_DFL and number not in _HARMLESS:
                self._pending.clear()
                self.on_fatal(number)

    def _soon(self, call: Callable[[], None]) -> None:
        self._loop.call_soon(call, context=self._new_context())

    def _handle_on_loop(self) -> None:
        if not self.has_main_thread:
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
        if self._alarm is None:
            return 0.0, 0.0
        return max(self._alarm.when() - self._loop.time(), 1e-6), self._interval_s

    def set_timer(self, delay_s: float, interval_s: float = 0.0) -> tuple[float, float]:
        """Do as `signal.setitimer` for `ITIMER_REAL`."""
        if delay_s < 0 or interval_s < 0:
            raise signal.ItimerError(errno.EINVAL, os.strerror(errno.EINVAL))
        previous = self.timer()
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm, self._interval_s = None, float(interval_s)
        if delay_s:
            self._alarm = self._loop.call_later(delay_s, self._ring, context=self._new_context())
        return previous

    def _ring(self) -> None:
        self.set_timer(self._interval_s, self._interval_s)
        self.send(signal.SIGALRM)
