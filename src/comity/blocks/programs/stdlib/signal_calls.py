"""Directs the functions of `signal` to the calling process, so that none reaches the real one."""

import os
import signal
import threading
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Protocol

from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.imports.modules import FIRST_PID
from comity.blocks.programs.loop import Loop
from comity.blocks.programs.net.descriptors import STALE_NUMBER
from comity.blocks.programs.process.lives import Life
from comity.blocks.programs.process.signals import checked

_REFUSED = ("sigwait", "sigwaitinfo", "sigtimedwait", "pthread_kill")
_STOPPING = {signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU}


class _Family(Protocol):
    """What this needs of `families.Family`."""

    def kill(self, life: Life, pid: int, number: int) -> bool: ...

    def exit(self, status: int) -> None: ...


class _Calls:
    """Each method takes the real function, and then the arguments of its namesake."""

    def __init__(self, loop: Loop, family: _Family) -> None:
        self._loop, self._family = loop, family

    def signal(self, _: object, signalnum: int, handler: Any) -> Any:
        if (signals := self._loop.threads.own_signals()) is None and self._loop.threads.current is not None:
            raise ValueError("signal only works in main thread of the main interpreter")
        return (signals or self._loop.life.signals).set_handler(signalnum, handler)

    def getsignal(self, _: object, signalnum: int) -> Any:
        return self._loop.life.signals.handler(signalnum)

    def sigpending(self, _: object) -> set[int]:
        return self._loop.life.signals.pending

    def pthread_sigmask(self, _: object, how: int, mask: Iterable[int]) -> set[int]:
        numbers = set(map(checked, mask))
        if (signals := self._loop.threads.own_signals()) is None:
            return set()  # Only the main thread handles signals, so only its mask matters.
        previous = signals.mask(how, numbers)
        self._loop.threads.handle_signals()
        return previous

    def pause(self, _: object) -> None:
        signals = self._loop.life.signals
        count = signals.handled_count
        self._loop.threads.wait(lambda: signals.handled_count > count)

    def raise_signal(self, _: object, signalnum: int) -> None:
        signals = self._loop.life.signals
        if signalnum in _STOPPING and signals.handler(signalnum) is signal.SIG_DFL:
            self._loop.refuse("a signal that suspends its process", "use the process's `pause`")
        signals.send(signalnum)
        self._loop.threads.handle_signals()

    def kill(self, real: Callable[[int, int], None], pid: int, number: int) -> None:
        if pid == 0 and not self._loop.life.is_test:
            self._loop.refuse("os.kill for the caller's whole group", "signal each process by its ID")
        if number and abs(pid) == os.getpid():
            self.raise_signal(real, number)
        elif not self._family.kill(self._loop.life, abs(pid), number):
            if number and abs(pid) < FIRST_PID and not self._loop.life.is_test:
                advice = "let the test call `terminate` or `kill` on a process"
                self._loop.refuse(f"a process's signal for the ID {pid} outside its family", advice)
            real(pid, number)

    def alarm(self, _: object, seconds: int) -> int:
        if not isinstance(seconds, int):
            raise TypeError(f"{type(seconds).__name__!r} object cannot be interpreted as an integer")
        left_s, _ = self._loop.life.signals.set_timer(max(seconds, 0))
        return max(round(left_s), 1) if left_s else 0

    def setitimer(self, _: object, which: int, seconds: float, interval: float = 0.0) -> tuple[float, float]:
        if which == signal.ITIMER_REAL:
            return self._loop.life.signals.set_timer(seconds, interval)
        if seconds:
            self._loop.refuse("a timer of CPU time", "computing takes no time, so use ITIMER_REAL")
        return 0.0, 0.0

    def getitimer(self, _: object, which: int) -> tuple[float, float]:
        return self._loop.life.signals.timer() if which == signal.ITIMER_REAL else (0.0, 0.0)

    def set_wakeup_fd(self, _: object, fd: int, **__: object) -> int:
        if fd >= STALE_NUMBER:
            self._loop.refuse("signal.set_wakeup_fd for a socket", "use a pipe, or `loop.add_signal_handler`")
        signals = self._loop.life.signals
        previous, signals.wakeup_fd = signals.wakeup_fd, fd
        return previous

    def siginterrupt(self, _: object, signalnum: int, flag: bool) -> None:
        """Python resumes an interrupted call either way."""


def replace_signals(substitutes: Substitutes, loop: Loop, family: _Family) -> None:
    """Give each process its own handlers and alarm. Real signals, such as Ctrl-C, work as before the run."""
    calls = _Calls(loop, family)

    def refuse(name: str, /, *_: object) -> None:
        loop.refuse(f"signal.{name}", "install a handler, and wait for an event that it sets")

    def main_thread(real: Callable[[], threading.Thread]) -> threading.Thread:
        """Libraries install their handlers only if they run on this one."""
        if loop.threads.current is None:
            return threading.current_thread()  # In a forked child, the loop has a new thread.
        return loop.life.signals.main_thread or real()

    def exit_at_once(_: object, status: int) -> None:
        """The real one would end the tests, and with status 0 let them pass."""
        family.exit(status)
        life = loop.life
        if status or life.machine.name == "main":
            loop.fail(RuntimeError(f"process {life.machine.name} has called os._exit({status})"))
        life.signals.on_fatal(signal.SIGKILL)
        loop.threads.die()

    substitutes.replace(os, "_exit", exit_at_once)
    substitutes.replace(threading, "main_thread", main_thread)
    for name in vars(_Calls):
        if not name.startswith("_"):
            substitutes.replace(os if name == "kill" else signal, name, getattr(calls, name))
    for name in _REFUSED:
        substitutes.replace(signal, name, partial(refuse, name))
