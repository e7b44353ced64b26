"""Keeps a failed assertion, or the error of a job, from vanishing in a future that is never read."""

import asyncio
import sys
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any
from weakref import WeakSet

from comity.blocks.programs.core.callbacks import LoopState, is_verdict
from comity.blocks.programs.core.hooks import anyio_classes, watch_gathering
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.process.lives import Life, current_life
from comity.blocks.programs.process.unseen import is_of_executor


def watch_futures(substitutes: Substitutes, loop: LoopState) -> None:
    """Watch the futures that asyncio would not report. The loop sees to the others."""

    def gather(real: Callable[..., asyncio.Future[Any]], /, *args: Any, **kwargs: Any) -> asyncio.Future[Any]:
        outer = real(*args, **kwargs)
        outer.add_done_callback(watch_gathering)
        return outer

    substitutes.replace(asyncio, "gather", gather)
    _watch_executors(substitutes, loop)
    _watch_anyio(substitutes, loop)


def _watch_executors(substitutes: Substitutes, loop: LoopState) -> None:
    """Fail the run at its end if a future of `concurrent.futures` holds an error that was never read.

    An ordinary error counts only if a job has raised it, no callback waits for it, and its process has read
    no other of its type: a loop over results ends at the first.
    """
    unread: dict[Future[Any], tuple[BaseException, Life | None]] = {}
    followed: WeakSet[Future[Any]] = WeakSet()
    seen: set[tuple[Life | None, type]] = set()

    def set_exception(real: Callable[..., None], future: Future[Any], exception: Any) -> None:
        if exception is not None and (
            is_verdict(exception) or (is_of_executor(exception) and not loop.is_ending)
        ):
            unread[future] = exception, current_life()
        real(future, exception)

    def read(real: Callable[..., Any], future: Future[Any], timeout: float | None = None) -> Any:
        try:
            return real(future, timeout)
        finally:
            if future in unread:
                error, life = unread.pop(future)
                seen.add((life, type(error)))

    def add_callback(real: Callable[..., None], future: Future[Any], fn: Callable[..., object]) -> None:
        followed.add(future)
        real(future, partial(_noting_verdict, loop.fail, fn))  # The future would only log it.

    def report() -> None:
        for future, (error, life) in unread.items():
            is_excused = future in followed or (life, type(error)) in seen or (life and life.was_struck)
            if is_excused and not is_verdict(error):
                continue
            error.add_note("raised in an executor, whose future was never read")
            loop.fail(error)

    substitutes.replace(Future, "set_exception", set_exception)
    substitutes.replace(Future, "result", read)
    substitutes.replace(Future, "exception", read)
    substitutes.replace(Future, "add_done_callback", add_callback)
    substitutes.callback(report)


def _noting_verdict(note: Callable[[BaseException], None], work: Callable[..., Any], /, *args: Any) -> Any:
    try:
        return work(*args)
    except BaseException as error:
        if is_verdict(error):
            note(error)
        raise


def _watch_anyio(substitutes: Substitutes, loop: LoopState) -> None:
    """Do the same for anyio's threads, which drop the outcome of a call whose task was cancelled."""
    unread: list[BaseException] = []

    async def run_sync(real: Callable[..., Any], func: Any, *args: Any, **options: Any) -> Any:
        try:
            return await real(partial(_noting_verdict, unread.append, func), *args, **options)
        except BaseException as error:
            unread[:] = [each for each in unread if each is not error]
            raise

    def report() -> None:
        for error in unread:
            error.add_note("raised in a thread of anyio, for which no task has waited")
            loop.fail(error)

    with substitutes.suspended():
        anyio_classes()  # It imports anyio, if that is installed.
    if (module := sys.modules.get("anyio.to_thread")) is not None:
        substitutes.replace(module, "run_sync", run_sync)
        substitutes.callback(report)
