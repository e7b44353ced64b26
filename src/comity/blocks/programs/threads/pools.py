"""Gives each process its own copy of a pool of threads.

Otherwise a module's pool would run the jobs of one process on the threads of another, which a pause or a
kill does not reach, and would count on threads that have ended with an earlier run.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from comity.blocks.programs.core import hooks
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.process.lives import Life

DEFAULT_WORKERS = 32
"""asyncio's own number depends on the machine, and a seed must not."""
_shut_down = ThreadPoolExecutor.shutdown


class Pools:
    """The pools of all processes. `life` returns the process whose code is running."""

    def __init__(self, life: Callable[[], Life]) -> None:
        self._life = life
        self._copies: dict[Life, WeakKeyDictionary[Any, Any]] = {}

    def install(self, substitutes: Substitutes) -> None:
        """Send the jobs of `ThreadPoolExecutor` and of anyio to the calling process's copy."""

        def in_copy(real: Callable[..., Any], pool: ThreadPoolExecutor, /, *args: Any, **kwargs: Any) -> Any:
            return real(self._own(pool, partial(hooks.without_threads, pool)), *args, **kwargs)

        substitutes.replace(ThreadPoolExecutor, "submit", in_copy)
        substitutes.replace(ThreadPoolExecutor, "shutdown", in_copy)
        substitutes.callback(self._copies.clear)
        with substitutes.suspended():
            pool, variable = hooks.anyio_classes()
        if pool is not None:
            substitutes.replace(pool, "submit", lambda real, it, *job: real(self._own(it, pool), *job))
        if variable is not None:  # These hold its limit on threads, and in older versions the threads.
            substitutes.enter_context(hooks.anyio_variables(variable, self._life, self._own))

    def _own(self, shared: object, create: Callable[[], Any]) -> Any:
        life = self._life()
        if life not in self._copies:
            self._copies[life] = WeakKeyDictionary()
            life.endings[self] = lambda: life.loop.remains.append(self._copies.pop(life, None))
        copies = self._copies[life]
        if shared not in copies:
            copies[shared] = create()
        return copies[shared]

    def set_default(self, executor: ThreadPoolExecutor) -> None:
        """Do the work of `loop.set_default_executor`."""
        if not isinstance(executor, ThreadPoolExecutor):
            raise TypeError("executor must be ThreadPoolExecutor instance")
        self._own(self, list)[:] = [executor]

    def run(self, executor: Executor | None, work: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Do the work of `loop.run_in_executor`."""
        if executor is None:
            if not (default := self._own(self, list)):
                default.append(ThreadPoolExecutor(DEFAULT_WORKERS, "asyncio"))
            executor = default[0]
        return asyncio.wrap_future(executor.submit(work, *args), loop=self._life().loop)

    def shut_down(self, life: Life) -> None:
        """Let the threads of a process's executors end after their last job, as at Python's exit."""
        for pool in list(self._copies.get(life, {}).values()):
            if isinstance(pool, ThreadPoolExecutor):
                _shut_down(pool, wait=False)
