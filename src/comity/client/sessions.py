"""What a client has seen, taken along from node to node: it reads what it has written, and never goes back.

Only keyspaces that promise less than one order for everybody need that. A token says what a connection has
seen. Only servers can join two of them, so a session may have as many as there were requests at once.
"""

from __future__ import annotations

import threading

from comity.client.topology import LINEARIZABLE

SESSION = "COMITY.SESSION"
UNBOUND = frozenset({LINEARIZABLE, "eventual"})
"""Levels for which tokens are of no use: one promises more than they do, the other nothing."""

Tokens = frozenset[bytes]


class Session:
    """That of one client."""

    def __init__(self, tokens: Tokens = frozenset()) -> None:
        self.tokens = tokens
        self.foreign = tokens
        """Tokens from elsewhere that no node has accepted yet."""
        self.version = 0
        """Grows whenever the client may have seen something that the near cache has not."""
        self._lock = threading.Lock()

    def saw(self, given: Tokens, token: bytes) -> None:
        """A connection that was given these tokens has answered with one that covers them."""
        with self._lock:
            self.tokens = self.tokens - given | {token}
            self.foreign -= given

    def advance(self) -> None:
        """The client has written, or read past the near cache."""
        with self._lock:
            self.version += 1

    def join(self, token: bytes | str) -> None:
        """Go on with a session from elsewhere, too."""
        more = {token.encode() if isinstance(token, str) else bytes(token)}
        with self._lock:
            self.foreign |= more
            self.tokens |= more
            self.version += 1

    def refused(self, token: bytes) -> None:
        """A node calls this no token. One from elsewhere is dropped, so that it fails one call only."""
        with self._lock:
            self.tokens -= self.foreign & {token}
            self.foreign -= {token}
