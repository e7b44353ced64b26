"""Keeps a failed assertion from vanishing in a future that nobody reads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from comity.blocks.programs.callbacks import LoopState, is_verdict
from comity.blocks.programs.hooks import watch_gathering
from comity.blocks.programs.substitutes import Substitutes


def watch_futures(substitutes: Substitutes, loop: LoopState) -> None:
    """Watch the futures that asyncio would not report. The loop sees to the others."""

    def gather(real: Callable[..., asyncio.Future[Any]], /, *args: Any, **kwargs: Any) -> asyncio.Future[Any]:
        outer = real(*args, **kwargs)
        outer.add_done_callback(watch_gathering)
        return outer

    substitutes.replace(asyncio, "gather", gather)
    _watch_executors(substitutes, loop)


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

    def report() -> None:
        for error in unread.values():
            error.add_note("raised in an executor, whose future nobody has read")
            loop.fail(error)

    substitutes.replace(Future, "set_exception", set_exception)
    substitutes.replace(Future, "result", read)
    substitutes.replace(Future, "exception", read)
    substitutes.callback(report)
