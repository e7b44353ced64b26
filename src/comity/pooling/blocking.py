"""Runs coroutines that threads share with asyncio. For a thread, they block instead of suspending."""

from collections.abc import Coroutine
from typing import Any


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion without an event loop, and return its result. It must never suspend."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a synchronous connection suspended its coroutine")
