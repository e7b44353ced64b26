"""Tries the hooks before a run, so that an unknown Python is refused instead of giving a wrong verdict."""

import asyncio
import platform
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import cache
from typing import Any

from comity.blocks.programs.core import hooks


def _replaces_a_function() -> bool:
    function: Any = time.get_clock_info
    with hooks.redirected(function, lambda real: lambda name: real(name) if name else "replaced"):
        return bool(function("") == "replaced" and function("monotonic").monotonic)


def _replaces_a_method() -> bool:
    kind = type(threading.Lock())
    with hooks.class_method_replaced(kind, "__enter__", lambda real: lambda lock: real(lock) and lock):
        lock: Any = threading.Lock()
        with lock as entered:
            return entered is lock


def _skips_handlers() -> bool:
    ran = []

    def victim() -> None:
        try:
            hooks.unwind(catch.__code__, [])
        finally:
            ran.append("finally")

    def catch() -> None:
        with suppress(asyncio.CancelledError):
            victim()
        ran.append("end")

    (thread := threading.Thread(target=catch, name="check")).start()
    thread.join()
    return ran == ["end"]


_TRIALS: dict[str, Callable[[], bool]] = {
    "replacing a function of C": _replaces_a_function,
    "replacing a method of C": _replaces_a_method,
    "ending a thread without its handlers": _skips_handlers,
}


def _passes(trial: Callable[[], bool]) -> bool:
    try:
        return trial()
    except Exception:  # noqa: BLE001
        return False


@cache
def _failed_trials() -> list[str]:
    return [name for name, trial in _TRIALS.items() if not _passes(trial)]


def check_hooks(program: Coroutine[Any, Any, Any]) -> None:
    """Close the program and raise `RuntimeError` if this Python lacks something that a run needs."""
    if lacking := hooks.missing_names() or _failed_trials():
        program.close()
        python = f"{platform.python_implementation()} {platform.python_version()}"
        raise RuntimeError(
            f"run_async does not work on {python}, which lacks: {', '.join(lacking)}. "
            "Use CPython 3.14, or a newer comity"
        )
