"""The queue of the threads or tasks that share one lock object. Only the first may use the object."""

import threading

from comity.client.runtimes import Flag


class Turns:
    """Acquisitions in the order of their arrival. Each has a flag, and the thread or task that began it."""

    def __init__(self) -> None:
        self._mutex = threading.RLock()
        self._callers: dict[Flag, object] = {}
        self._repeated_s: dict[Flag, float] = {}
        """A turn -> when its caller first began another."""

    def count(self, caller: object) -> int:
        """Return how many of the turns a thread or task has begun."""
        with self._mutex:
            return list(self._callers.values()).count(caller)

    def record_repeat(self, caller: object, now_s: float) -> float:
        """Record any second turn of a caller. Return when it first began one during its oldest, or now."""
        with self._mutex:
            turns = [turn for turn, each in self._callers.items() if each == caller]
            return self._repeated_s.setdefault(turns[0], now_s) if len(turns) > 1 else now_s

    def join(self, turn: Flag, caller: object) -> None:
        """Add a turn, and set it once it is the first."""
        with self._mutex:
            self._callers[turn] = caller
            self._wake_first()

    def disown(self, turn: Flag) -> None:
        """Keep the place of a turn that is ending, but no longer count it for its caller."""
        with self._mutex:
            if turn in self._callers:
                self._callers[turn] = None

    def leave(self, turn: Flag) -> None:
        """Remove a turn, if it is there."""
        with self._mutex:
            self._callers.pop(turn, None)
            self._repeated_s.pop(turn, None)
            self._wake_first()

    def _wake_first(self) -> None:
        if self._callers:
            next(iter(self._callers)).set()
