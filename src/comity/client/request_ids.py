"""Numbers for writes, so that one which is sent twice is done once: see CLIENT ONCE.

A connection uses one client id per group of keys and counts from 1 in each. Servers before format 8 require
that, and later ones accept it.
"""

from __future__ import annotations

import secrets
import time

IDLE_S = 60.0
"""After so long a new name is taken: groups forget those that they have not heard for long."""
ONCE = ("CLIENT", "ONCE")

Number = tuple[str, str, str, int]
"""The words that go before a command."""


class _Name:
    __slots__ = ("last", "text", "used_s")

    def __init__(self) -> None:
        self.text = secrets.token_hex(8)
        self.last = 0
        self.used_s = 0.0


class RequestIds:
    """Those of one connection."""

    def __init__(self) -> None:
        self._names: dict[int, _Name] = {}

    def next(self, group: int) -> Number:
        """For a request to this group that has never been sent."""
        now_s = time.monotonic()
        name = self._names.get(group)
        if name is None or now_s - name.used_s > IDLE_S:
            name = self._names[group] = _Name()
        name.last += 1
        name.used_s = now_s
        return (*ONCE, name.text, name.last)

    def forget(self) -> None:
        """Take new names from now on: a group does not know the old one."""
        self._names.clear()
