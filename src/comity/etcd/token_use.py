"""Which tokens are in use at a front.

As in etcd, a token lasts while it is in use, because some clients never log in again. The nodes only know
when it was issued. Once they call it aged, it counts only at a front at which it has not lain idle.
"""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from comity.security.tokens import ETCD_IDLE_MS

MAX_TOKENS = 50_000


class TokenUse:
    """The time at which a front has last accepted each token."""

    def __init__(self) -> None:
        self._used_s: dict[str, float] = {}
        """Least recently used first."""
        self._streams: Counter[str] = Counter()

    def admit(self, token: str, *, is_aged: bool) -> bool:
        """Return whether a token that a node has verified still counts, and if so, note its use."""
        self._forget_if_idle(token)
        if is_aged and token not in self._used_s:
            return False
        self._note_use(token)
        return True

    @contextmanager
    def holding(self, token: str) -> Iterator[None]:
        """Keep a token in use while a stream is open. That revives none that has ended."""
        self._forget_if_idle(token)
        self._streams[token] += 1
        try:
            yield
        finally:
            self._streams[token] -= 1
            if not self._streams[token]:
                del self._streams[token]
            if token in self._used_s:
                self._note_use(token)

    def _note_use(self, token: str) -> None:
        self._used_s.pop(token, None)
        self._used_s[token] = time.monotonic()
        if len(self._used_s) > MAX_TOKENS:
            oldest = next((each for each in self._used_s if each not in self._streams), token)
            del self._used_s[oldest]

    def _forget_if_idle(self, token: str) -> None:
        used_s = self._used_s.get(token)
        if (
            used_s is not None
            and token not in self._streams
            and time.monotonic() - used_s > ETCD_IDLE_MS / 1000
        ):
            del self._used_s[token]
