"""Adapts `multiprocessing`: its unread errors fail the run, and only its start method "fork" is allowed."""

import sys
import traceback
from collections.abc import Callable
from functools import partial
from typing import Any

from comity.blocks.programs.core import hooks
from comity.blocks.programs.core.callbacks import is_verdict
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.imports.modules import is_installed
from comity.blocks.programs.loop import Loop
from comity.blocks.programs.process.lives import Life, current_life

_USE_FORK = (
    'call `multiprocessing.set_start_method("fork")` in a process that is started by name, or leave out '
    "options like --reload and --workers, and call `cluster.start` for each process"
)


def is_users_error(error: BaseException | None) -> bool:
    """Return whether it has ended a child that runs the user's function. Libraries supervise their own."""
    if not isinstance(error, Exception):
        return False
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    target = next((it for it in frames if it.f_globals.get("__name__") != "multiprocessing.process"), None)
    return target is None or not is_installed(target.f_code.co_filename)


def adapt_multiprocessing(
    substitutes: Substitutes, loop: Loop, on_exit_code: Callable[[int], object]
) -> None:
    """`on_exit_code` takes the ID of a child whose `exitcode` the program has read."""
    adapt = partial(loop.tables.adapt, substitutes)

    def noting_reads(real: property) -> property:
        def exitcode(process: Any) -> Any:
            if (code := real.__get__(process)) is not None:
                on_exit_code(process.pid)
            return code

        return property(exitcode)

    def refusing(method: str, real: Any) -> Any:
        def start(process: Any) -> Any:
            if current_life() is not None:
                loop.refuse(f"the start method {method!r} of `multiprocessing`", _USE_FORK)
            return real(process)

        return staticmethod(start)

    def unnamed(real: Callable[..., None]) -> Callable[..., None]:
        """For other methods, a lock has a name in the system, and a helper process that removes it."""

        def create(lock: object, *args: Any, ctx: object) -> None:
            real(
                lock, *args, ctx=sys.modules["multiprocessing"].get_context("fork") if current_life() else ctx
            )

        return create

    adapt("multiprocessing.process", "BaseProcess", "exitcode", noting_reads)
    adapt("multiprocessing.synchronize", "SemLock", "__init__", unnamed)
    for method, owner in ("spawn", "SpawnProcess"), ("forkserver", "ForkServerProcess"):
        adapt("multiprocessing.context", owner, hooks.START_CHILD, partial(refusing, method))
    _watch_pools(substitutes, loop)


def _watch_pools(substitutes: Substitutes, loop: Loop) -> None:
    """Treat the results of a pool as `verdicts` treats the futures of an executor."""
    unread: dict[object, tuple[BaseException, Life]] = {}
    seen: set[tuple[Life, type]] = set()

    def noting_errors(real: Callable[..., None]) -> Callable[..., None]:
        def create(result: object, pool: object, callback: object, error_callback: object) -> None:
            def note(life: Life, error: BaseException) -> None:
                if is_verdict(error) or not loop.is_ending:
                    unread[result] = error, life

            if error_callback is None and (life := current_life()) is not None:
                error_callback = partial(note, life)
            real(result, pool, callback, error_callback)

        return create

    def noting_reads(real: Callable[..., Any]) -> Callable[..., Any]:
        def read(result: object, *args: Any, **kwargs: Any) -> Any:
            try:
                return real(result, *args, **kwargs)
            finally:
                if result in unread:
                    error, life = unread.pop(result)
                    seen.add((life, type(error)))

        return read

    def report() -> None:
        for error, life in unread.values():
            if is_verdict(error) or not (life.was_struck or (life, type(error)) in seen):
                error.add_note(
                    f"raised in a pool of process {life.machine.name}, whose result was never read"
                )
                loop.fail(error)
        unread.clear()
        seen.clear()

    for name, wrap in ("__init__", noting_errors), ("get", noting_reads), ("successful", noting_reads):
        loop.tables.adapt(substitutes, "multiprocessing.pool", "ApplyResult", name, wrap)
    substitutes.callback(report)
