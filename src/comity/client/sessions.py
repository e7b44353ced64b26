"""Session tokens, which give a client read-your-writes and monotonic reads across nodes.

Only the levels between linearizable and eventual need them. A token describes what a connection has seen.
Only servers can merge tokens, so a session may hold one for each concurrent request.
"""

import threading

from comity.client.topology import LINEARIZABLE

SESSION_COMMAND = "COMITY.SESSION"
TOKENLESS_LEVELS = frozenset({LINEARIZABLE, "eventual"})
"""Levels that need no tokens: linearizable is already stronger, and eventual guarantees nothing."""

Tokens = frozenset[bytes]


class Session:
    """The session tokens of one client."""

    def __init__(self, tokens: Tokens = frozenset()) -> None:
        self.tokens = tokens
        self.unverified_tokens = tokens
        """Tokens that no node has accepted yet: those imported from another client, or inherited in
        a fork.
        """
        self.version = 0
        """Incremented whenever the client may have seen a state that is newer than the near cache."""
        self._lock = threading.Lock()

    def merge_token(self, given: Tokens, token: bytes) -> None:
        """Replace the tokens in `given` with the one that a node returned, which covers them."""
        with self._lock:
            self.tokens = self.tokens - given | {token}
            self.unverified_tokens -= given

    def advance(self) -> None:
        """Increment `version` after a write, or a read that bypassed the near cache, so that cached replies
        are revalidated before their next use.
        """
        with self._lock:
            self.version += 1

    def import_token(self, token: bytes | str) -> None:
        """Import a token from another client's session."""
        more = {token.encode() if isinstance(token, str) else bytes(token)}
        with self._lock:
            self.unverified_tokens |= more
            self.tokens |= more
            self.version += 1

    def on_token_rejected(self, token: bytes) -> None:
        """Drop a token that a node rejected, if it was imported and never accepted, so that later
        calls work.
        """
        with self._lock:
            self.tokens -= self.unverified_tokens & {token}
            self.unverified_tokens -= {token}
