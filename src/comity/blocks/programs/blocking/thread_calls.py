"""Replaces the calls that start a thread, wait for one, or sleep."""

import itertools
import re
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

from comity.blocks.programs.blocking.runners import replace_runners
from comity.blocks.programs.blocking.thread_locks import Locks
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.loop import Loop
from comity.blocks.programs.threads.kept_threads import KEPT_THREADS, Origin, starting_modules
from comity.blocks.programs.threads.strands import Strand

try:
    from comity.blocks.programs.blocking.transactions import Transactions
except ImportError:  # This Python was built without SQLite.
    Transactions = None  # type: ignore[assignment,misc]

_NUMBER = "_comity_number"
_SHORTEST_SLEEP_S = 1e-6


def replace_threads(substitutes: Substitutes, loop: Loop) -> None:
    """Make `threading`, `queue`, executors and `time.sleep` work in virtual time."""
    threads, locks = loop.threads, Locks(loop)

    def start(real: Callable[[threading.Thread], None], thread: threading.Thread) -> None:
        if thread.ident is not None:
            real(thread)  # It raises the usual error.
        strand = threads.start(thread, loop.life, real)
        strand.last_steps[locks] = partial(locks.free, strand)
        if loop.life.table is None and (modules := starting_modules()):
            origin = KEPT_THREADS.started(modules, loop.life.function)
            strand.last_steps[KEPT_THREADS] = partial(note_if_kept, strand, origin)

    def note_if_kept(strand: Strand, origin: Origin) -> None:
        KEPT_THREADS.killed(strand.thread, strand.awaited, origin)

    def join(real: Callable[..., None], thread: threading.Thread, timeout: float | None = None) -> None:
        if thread in threads.strands and thread is not threading.current_thread():
            threads.wait(lambda: thread not in threads.strands, timeout)
        else:
            with substitutes.suspended():
                real(thread, timeout)

    def sleep(real: Callable[[float], None], seconds: float) -> None:
        if not seconds >= 0:
            real(seconds)  # It raises the usual error.
        threads.wait(None, max(seconds, _SHORTEST_SLEEP_S))

    locks.install(substitutes)
    loop.pools.install(substitutes)
    replace_runners(substitutes, loop)
    if Transactions is not None:
        Transactions(loop).install(substitutes)
    substitutes.replace(threading.Thread, "start", start)
    substitutes.replace(threading.Thread, "join", join)
    substitutes.replace(time, "sleep", sleep)
    _hash_by_number(substitutes, threading.Thread)
    _hash_by_number(substitutes, Future)
    _number_default_names(substitutes)


def _number_default_names(substitutes: Substitutes) -> None:
    """Count threads and pools from the start of the run. Python counts from that of the interpreter."""
    threads, pools = itertools.count(1), itertools.count()

    def thread(real: Callable[..., None], made: threading.Thread, /, *args: Any, **kwargs: Any) -> None:
        real(made, *args, **kwargs)
        if not (any(args[2:3]) or kwargs.get("name")):
            made.name = re.sub(r"\d+", str(next(threads)), made.name, count=1)

    def pool(
        real: Callable[..., None],
        made: ThreadPoolExecutor,
        /,
        max_workers: int | None = None,
        thread_name_prefix: str = "",
        *args: Any,
        **kwargs: Any,
    ) -> None:
        real(made, max_workers, thread_name_prefix or f"ThreadPoolExecutor-{next(pools)}", *args, **kwargs)

    substitutes.replace(threading.Thread, "__init__", thread)
    substitutes.replace(ThreadPoolExecutor, "__init__", pool)


def _hash_by_number(substitutes: Substitutes, kind: Any) -> None:
    """Give sets of new objects, such as the results of `concurrent.futures.wait`, one order in each run."""
    numbers = itertools.count(1)

    def create(real: Callable[..., None], made: object, /, *args: Any, **kwargs: Any) -> None:
        vars(made).setdefault(_NUMBER, next(numbers))
        real(made, *args, **kwargs)

    substitutes.replace(kind, "__init__", create)
    kind.__hash__ = lambda made: vars(made).get(_NUMBER) or object.__hash__(made)
    substitutes.callback(delattr, kind, "__hash__")
