"""Keeps a failed assertion from vanishing in a future that nobody reads."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from comity.blocks.programs.callbacks import LoopState, is_verdict
from comity.blocks.programs.substitutes import Substitutes


def watch_executors(substitutes: Substitutes, loop: LoopState) -> None:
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
