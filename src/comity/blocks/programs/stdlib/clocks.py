"""Makes the standard library's clocks show virtual time."""

import datetime
import gc
import time
from collections.abc import Callable
from functools import partial
from types import BuiltinFunctionType
from typing import Any

from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import Loop
from comity.simulator.runtime.process import WALL_START_MS
from comity.units import MILLISECOND_NS, SECOND_NS

WALL_START_NS = (WALL_START_MS + 100) * MILLISECOND_NS
"""The nodes' wall clocks start within 100 ms of this."""
MAX_READINGS = 1_000_000
"""A coroutine that reads the clock this often at one virtual time is waiting for it to move."""
SPIN_READINGS = 1000
"""After this many, a thread sleeps, because its loop would take time on a real machine."""
_WALL_CLOCKS = {getattr(time, name, None) for name in ("CLOCK_REALTIME", "CLOCK_TAI")}
_CPU_CLOCKS = {getattr(time, name, None) for name in ("CLOCK_PROCESS_CPUTIME_ID", "CLOCK_THREAD_CPUTIME_ID")}
_inherited: list[list[BuiltinFunctionType]] = []
"""In a fork, the parent's `stored_clocks`."""


class _Clock:
    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._last_ns = self._readings = 0
        self._spun_ns, self._spun_until_ns = 0, -1

    def monotonic_ns(self) -> int:
        now_ns = self._loop.world.now_ns
        self._readings = self._readings + 1 if now_ns == self._last_ns else 0
        self._last_ns = now_ns
        if self._readings >= SPIN_READINGS and self._loop.threads.current is not None:
            return self._let_time_pass(now_ns)
        if self._readings > MAX_READINGS:
            self._readings = 0
            self._loop.refuse("a loop that watches the clock", "time passes only during an await")
        return now_ns

    def _let_time_pass(self, now_ns: int) -> int:
        """Sleep for an eighth of the spin so far, so that a long one takes few steps. Return the new time."""
        spun_ns = self._spun_ns if now_ns == self._spun_until_ns else 0
        step_ns = max(MILLISECOND_NS, spun_ns // 8)
        self._readings = 0
        self._loop.threads.wait(None, step_ns / SECOND_NS)
        self._spun_ns, self._spun_until_ns = spun_ns + step_ns, self._loop.world.now_ns
        return self._spun_until_ns

    def wall_ns(self) -> int:
        return WALL_START_NS + self.monotonic_ns()

    def wall_s(self) -> float:
        return self.wall_ns() / SECOND_NS

    def by_id_ns(self, clock: int) -> int:
        return self.wall_ns() if clock in _WALL_CLOCKS else self.monotonic_ns()


def stored_clocks() -> list[BuiltinFunctionType]:
    """Find the likes of `default_factory=datetime.now`. Call it before the collector is frozen.

    Each `datetime.now` is a new bound method, which does not notice that its class has changed.
    """
    classes = [datetime.date]
    for each in classes:
        classes.extend(type.__subclasses__(each))
    if not _inherited:
        gc.unfreeze()
    methods = [each for each in gc.get_referrers(*classes) if type(each) is BuiltinFunctionType]
    found = [each for each in methods if each.__name__ in ("now", "utcnow", "today")]
    return list({id(each): each for group in (found, *_inherited) for each in group}.values())


def inherit_clocks(stored: list[BuiltinFunctionType]) -> None:
    """Spare a fork the search of its parent's objects, which it has frozen."""
    _inherited.append(stored)


def replace_clocks(substitutes: Substitutes, loop: Loop, stored: list[BuiltinFunctionType]) -> None:
    """Replace the clocks of `time` and `datetime`. Those that measure CPU time stay real."""
    clock, replace = _Clock(loop), substitutes.replace

    def by_default_now(real: Callable[[float], Any], seconds: float | None = None) -> Any:
        return real(clock.wall_s() if seconds is None else seconds)

    for name in ("monotonic", "perf_counter"):
        replace(time, name, lambda _: clock.monotonic_ns() / SECOND_NS)
        replace(time, f"{name}_ns", lambda _: clock.monotonic_ns())
    replace(time, "time", lambda _: clock.wall_s())
    replace(time, "time_ns", lambda _: clock.wall_ns())
    replace(
        time, "clock_gettime", lambda real, n: real(n) if n in _CPU_CLOCKS else clock.by_id_ns(n) / SECOND_NS
    )
    replace(time, "clock_gettime_ns", lambda real, n: real(n) if n in _CPU_CLOCKS else clock.by_id_ns(n))
    for name in ("gmtime", "localtime", "ctime"):
        replace(time, name, by_default_now)
    replace(time, "strftime", lambda real, form, when=None: real(form, when or time.localtime()))

    def now(cls: Any, tz: datetime.tzinfo | None = None) -> Any:
        return cls.fromtimestamp(clock.wall_s(), tz)

    methods: dict[str, Callable[..., Any]] = {
        "today": lambda cls: cls.fromtimestamp(clock.wall_s()),
        "now": now,
        "utcnow": lambda cls: cls.fromtimestamp(clock.wall_s(), datetime.UTC).replace(tzinfo=None),
    }
    for name, method in methods.items():
        replace(datetime.date if name == "today" else datetime.datetime, name, partial(_instead, method))
    for each in stored:
        substitutes.redirect(each, partial(_instead, partial(methods[each.__name__], each.__self__)))


def _instead(call: Callable[..., Any], _: object, /, *args: Any, **kwargs: Any) -> Any:
    return call(*args, **kwargs)
