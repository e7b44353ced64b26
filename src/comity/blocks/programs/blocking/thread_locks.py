"""Makes locks, conditions and queues block in virtual time. They stay the real objects, also older ones."""

import queue
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from comity.blocks.programs.core import hooks
from comity.blocks.programs.core.frames import is_own_file
from comity.blocks.programs.core.preemption import Call
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import Loop
from comity.blocks.programs.process.lives import Life
from comity.blocks.programs.threads.strands import Strand, closed_gate

_LOCK, _REENTRANT_LOCK = type(threading.Lock()), type(threading.RLock())
_GRACE_S = 0.1
_LONG_GRACE_S = 10.0
"""For a program without threads, in which little else can explain a lock that is held."""


def _standard_caller() -> str | None:
    """Return the module of the standard library, such as `logging`, that is acquiring a lock, if any."""
    for frame, _ in traceback.walk_stack(None):
        module = frame.f_globals.get("__name__", "")
        if module == "contextlib" or (module, frame.f_code.co_name) == ("threading", "__enter__"):
            continue  # These only pass the call on.
        if module.partition(".")[0] in sys.stdlib_module_names:
            return str(module)
        if not is_own_file(frame.f_code.co_filename):
            break
    return None


def _is_free(acquire: Callable[..., bool], lock: Any) -> bool:
    if isinstance(lock, _LOCK):
        return not lock.locked()
    # The loop's thread asks on behalf of others, and could enter a lock that it holds.
    if hooks.is_owned(lock) or not acquire(lock, False):
        return False
    lock.release()
    return True


def _current_acquire(condition: threading.Condition) -> Any:
    """A condition stores its lock's method, which is the real one if the condition is older than the run."""
    stored = vars(condition)["acquire"]
    lock = getattr(stored, "__self__", None)
    return lock.acquire if isinstance(lock, (_LOCK, _REENTRANT_LOCK)) else stored


def _store_acquire(condition: threading.Condition, method: object) -> None:
    vars(condition)["acquire"] = method


class Locks:
    """Knows who took each lock last. A release goes unnoticed, because programs store that method."""

    def __init__(self, loop: Loop) -> None:
        self._loop, self._threads = loop, loop.threads
        self._takers: WeakKeyDictionary[Any, Strand | Life] = WeakKeyDictionary()
        self._entered: dict[threading.Semaphore, Counter[Strand]] = {}

    def install(self, substitutes: Substitutes) -> None:
        """Replace the methods that block."""
        for kind in (_LOCK, _REENTRANT_LOCK):
            substitutes.replace(kind, "acquire", self._acquire)
            substitutes.replace(kind, "__enter__", self._acquire)
        substitutes.replace(threading.Condition, "wait", self._wait)
        threading.Condition.acquire = property(_current_acquire, _store_acquire)  # type: ignore[assignment,method-assign]
        substitutes.callback(delattr, threading.Condition, "acquire")
        substitutes.replace(threading.Semaphore, "__enter__", self._enter_semaphore)
        substitutes.replace(threading.Semaphore, "__exit__", self._leave_semaphore)
        substitutes.replace(queue.SimpleQueue, "get", self._get)

    def free(self, strand: Strand) -> None:
        """Release what a killed thread holds. A real process would have taken its own copy with it."""
        for lock in [lock for lock, taker in self._takers.items() if taker is strand]:
            with suppress(RuntimeError):  # It was released already.
                hooks.release_for(lock, strand.thread)
        for semaphore, holders in list(self._entered.items()):
            if count := holders.pop(strand, 0):
                with suppress(ValueError):
                    semaphore.release(count)

    def _free_of_tasks(self, life: Life) -> None:
        """Do as `free` for killed coroutines. A reentrant lock stays, as those of all processes share it."""
        if life.was_cut_short:
            for lock in [lock for lock, taker in self._takers.items() if taker is life]:
                if isinstance(lock, _LOCK) and lock.locked():
                    lock.release()

    def _acquire(
        self, real: Callable[..., bool], lock: Any, blocking: bool = True, timeout: float = -1
    ) -> bool:
        if timeout != -1 and (timeout < 0 or not blocking):
            return real(lock, blocking, timeout)  # It raises the usual error.
        timeout_s = (None if timeout == -1 else timeout) if blocking else 0
        # Other modules of the standard library take locks to fill caches, so only in the first run.
        if blocking and self._threads.has_rival() and _standard_caller() in (None, "queue"):
            self._threads.give_way(Call.LOCK)
        if not (real(lock, False) or self._contend(real, lock, timeout_s)):
            return False
        taker = self._takers[lock] = self._threads.current or self._loop.life
        if isinstance(taker, Life) and self not in taker.endings and not taker.is_over:
            taker.endings[self] = partial(self._free_of_tasks, taker)
        return True

    def _contend(self, real: Callable[..., bool], lock: Any, timeout_s: float | None) -> bool:
        taker = self._takers.get(lock)
        if timeout_s == 0:
            if taker is self._threads.current:
                return False  # That is how a `Condition` tests its lock. It is no polling.
        elif (grace_s := self._grace_s(lock, timeout_s)) and real(lock, True, grace_s):
            return True
        elif taker is not None:
            self._refuse_sharing("a lock", lock, taker.life if isinstance(taker, Strand) else taker)
        return self._threads.wait(partial(_is_free, real, lock), timeout_s) and real(lock)

    def _grace_s(self, lock: Any, timeout_s: float | None) -> float:
        """Return how long to wait in real time for a thread outside the run, which may be logging."""
        strands = self._threads.strands
        if threading.active_count() <= len(strands) + 1:
            return 0
        if not strands and self._takers.get(lock) in (None, self._loop.life):
            return min(timeout_s or _LONG_GRACE_S, _LONG_GRACE_S)
        return _GRACE_S if lock not in self._takers or _standard_caller() else 0

    def _refuse_sharing(self, what: str, lock: object, holder: Life) -> None:
        if holder is not self._loop.life and not _standard_caller():
            self._threads.refuse_sharing(what, holder, lock)

    def _wait(self, _: object, condition: threading.Condition, timeout: float | None = None) -> bool:
        waiter, strand = closed_gate(), self._threads.current
        withdraw, resume = hooks.enlist(condition, waiter)
        if strand is not None:
            strand.awaited = condition
            strand.last_steps[waiter] = partial(hooks.pass_on, condition, waiter)
        try:
            return self._threads.wait(lambda: not waiter.locked(), timeout)
        finally:
            if strand is not None:
                del strand.last_steps[waiter]
            withdraw()
            resume()

    def _enter_semaphore(self, real: Callable[..., bool], semaphore: threading.Semaphore) -> bool:
        if (strand := self._threads.current) is None:
            return real(semaphore)
        if not semaphore.acquire(blocking=False):
            for holder in list(self._entered.get(semaphore, ())):
                self._refuse_sharing("a semaphore", semaphore, holder.life)
            real(semaphore)
        self._entered.setdefault(semaphore, Counter())[strand] += 1
        return True

    def _leave_semaphore(
        self, real: Callable[..., None], semaphore: threading.Semaphore, *error: Any
    ) -> None:
        if (strand := self._threads.current) is not None and semaphore in self._entered:
            self._entered[semaphore] -= Counter([strand])
            if not self._entered[semaphore]:
                del self._entered[semaphore]
        real(semaphore, *error)

    def _get(self, real: Callable[..., Any], items: Any, block: bool = True, timeout: Any = None) -> Any:
        if block and timeout is not None and timeout < 0:
            return real(items, block, timeout)  # It raises the usual error.
        if (strand := self._threads.current) is not None:
            strand.awaited = items
        self._threads.wait(lambda: not items.empty(), timeout if block else 0)
        return real(items, False)
