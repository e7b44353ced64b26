"""Keeps a failed assertion from vanishing in a future that is never read."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from comity.blocks.programs.callbacks import LoopState, is_verdict
from comity.blocks.programs.hooks import anyio_classes, watch_gathering
from comity.blocks.programs.substitutes import Substitutes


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
    """Fail the run at its end if a future of `concurrent.futures` holds a verdict that was never read."""
    unread: dict[Future[Any], BaseException] = {}

    def set_exception(real: Callable[..., None], future: Future[Any], exception: Any) -> None:
        if exception is not None and is_verdict(exception):
            unread[future] = exception
        real(future, exception)

    def read(real: Callable[..., Any], future: Future[Any], timeout: float | None = None) -> Any:
        try:
            return real(future, timeout)
        finally:
            unread.pop(future, None)

    def add_callback(real: Callable[..., None], future: Future[Any], fn: Callable[..., object]) -> None:
        real(future, partial(_noting_verdict, loop.fail, fn))  # The future would only log it.

    def report() -> None:
        for error in unread.values():
            error.add_note("raised in an executor, whose future nobody has read")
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
