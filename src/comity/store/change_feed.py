"""What commands have done to keys, for those parts of a node that ask: caches of clients, notifications.

Nothing of it is part of the state: each node collects it from its own apply, and only while somebody asks.
"""

from __future__ import annotations

from collections.abc import Callable

from comity.store.layout import Cell

Touched = dict[bytes, tuple[Cell, Cell]]
"""key -> (its cell before, its cell now)."""

EXPIRED = [b"COMITY.EXPIRED"]
"""Stands for the command where time has deleted something."""


class ChangeFeed:
    """Collects what one entry of a log does after the other, and tells it when that is applied."""

    __slots__ = ("commands", "done", "emptied", "entry", "listeners", "locked", "touched", "wanted")

    def __init__(self) -> None:
        self.wanted = False
        """Whether anybody listens."""
        self.listeners: list[Callable[[], None]] = []
        self.commands = 0
        """How many the entry has, those of other nodes counted; 0 while none is applied."""
        self.entry = 0
        """Counts entries."""
        self.done: list[tuple[list[bytes], Touched]] = []
        """Each of them that has changed a key, and those within others; in order."""
        self.locked: list[bytes] = []
        """Keys that a transaction will write: it may be acknowledged before they change here."""
        self.emptied = False
        """Whether any key may have changed: all were deleted, or something may have been missed."""
        self.touched: Touched = {}
        """By the command that is being carried out."""

    def listen(self, listener: Callable[[], None], wanted: bool) -> None:
        """Tell somebody of changes from now on, or no more."""
        if wanted != (listener in self.listeners):
            (self.listeners.append if wanted else self.listeners.remove)(listener)
        self.wanted = bool(self.listeners)

    def touch(self, key: bytes, before: Cell, now: Cell) -> None:
        """A key was written."""
        first = self.touched.get(key)
        self.touched[key] = (before if first is None else first[0], now)

    def did(self, args: list[bytes]) -> None:
        """A command was carried out."""
        if self.touched:
            self.done.append((args, self.touched))
            self.touched = {}

    def tell(self) -> None:
        """An entry was applied, and who waits for its answers has got them."""
        if self.done or self.locked or self.emptied:
            for listener in self.listeners:
                listener()
            self.done, self.locked = [], []
            self.emptied = False
        self.commands = 0
        self.entry += 1

    def lose(self) -> None:
        """Something may have been missed."""
        if self.wanted:
            self.emptied = True
            self.tell()


UNWATCHED = ChangeFeed()
"""For states that nobody asks about."""
