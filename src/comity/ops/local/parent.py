"""The process that `comity up` was started by, for those that must leave nothing behind."""

from __future__ import annotations

import os
import select


class Parent:
    """A parent process and its terminal. number: its process id, 0 for one that does not matter.

    Most ends come with a signal. But nobody is told that a parent was killed, and `make` keeps it to itself
    that a terminal was closed whose only program it was.
    """

    def __init__(self, number: int) -> None:
        self.number = number
        self._terminal = select.poll()
        for stream in (0, 1, 2):
            if number and os.isatty(stream):
                self._terminal.register(stream, 0)

    @property
    def gone(self) -> bool:
        """Whether it has ended, or lost its terminal."""
        return self.number > 0 and (os.getppid() != self.number or bool(self._terminal.poll(0)))
