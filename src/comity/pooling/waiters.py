"""One-shot wake-up signals, for a thread and for an asyncio task."""

import asyncio
import threading
from contextlib import suppress
from typing import Protocol


class Waiter(Protocol):
    """A one-shot wake-up signal."""

    def wake(self) -> None:
        """End the wait. Call it at most once."""

    async def wait(self, seconds: float) -> None:
        """Wait until `wake` is called or `seconds` have passed."""


class ThreadWaiter:
    """A `Waiter` that blocks its thread."""

    def __init__(self) -> None:
        self._wakeup_lock = threading.Lock()
        self._wakeup_lock.acquire()

    def wake(self) -> None:
        """End the wait."""
        self._wakeup_lock.release()

    async def wait(self, seconds: float) -> None:
        """Block until `wake` is called or `seconds` have passed."""
        self._wakeup_lock.acquire(timeout=min(seconds, threading.TIMEOUT_MAX))


class TaskWaiter:
    """A `Waiter` that suspends its asyncio task."""

    def __init__(self) -> None:
        self._woken = asyncio.Event()

    def wake(self) -> None:
        """End the wait."""
        self._woken.set()

    async def wait(self, seconds: float) -> None:
        """Suspend until `wake` is called or `seconds` have passed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._woken.wait()
