"""Runs a function in slices, so that a long script can be suspended in the middle of Lua code.

Lua 5.1 cannot yield from a hook or across `pcall`, so the function gets a thread, which serves only as a
second stack. The thread and its caller never run at the same time, and so they share state without locks.
"""

import threading  # noqa: TID251  # Nothing runs concurrently, so the node stays deterministic.
from collections.abc import Callable


class SlicedCall:
    """A call that makes progress only during `resume`, until it returns or calls `pause`."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._thread: threading.Thread | None = None
        self._resumed = threading.Semaphore(0)
        self._paused = threading.Semaphore(0)
        self._finished = False
        self._error: BaseException | None = None

    def resume(self) -> bool:
        """Run the next slice, and return whether the function has returned. Its exception is raised here."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="comity-script", daemon=True)
            self._thread.start()
        else:
            self._resumed.release()
        self._paused.acquire()
        if self._error is not None:
            raise self._error
        return self._finished

    def pause(self) -> None:
        """End the current slice, and return when the next begins. Only the function may call this."""
        self._paused.release()
        self._resumed.acquire()

    def _run(self) -> None:
        try:
            self._function()
        except BaseException as error:  # noqa: BLE001  # `resume` raises it in the caller's thread.
            self._error = error
        self._finished = True
        self._paused.release()
