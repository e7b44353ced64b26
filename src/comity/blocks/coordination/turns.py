"""The queue of the threads or tasks that share one lock object. Only the first may use the object."""

from __future__ import annotations

import threading

from comity.client.runtimes import Flag


class Turns:
    """Callers in the order of their arrival."""

    def __init__(self) -> None:
        self._mutex = threading.RLock()
        self._flags: dict[object, Flag] = {}

    def __contains__(self, caller: object) -> bool:
        return caller in self._flags

    def join(self, caller: object, turn: Flag) -> None:
        """Add a caller, and set `turn` once it is the first."""
        with self._mutex:
            self._flags[caller] = turn
            self._wake_first()

    def leave(self, caller: object) -> None:
        """Remove a caller, if it is there."""
        with self._mutex:
            self._flags.pop(caller, None)
            self._wake_first()

    def _wake_first(self) -> None:
        if self._flags:
            next(iter(self._flags.values())).set()
