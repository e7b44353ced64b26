"""Signed, expiring tokens like those of `COMITY.TOKEN`, which anyone with the key can verify alone."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass

from comity.blocks._arguments import duration_ns, integer, text_bytes
from comity.security import tokens
from comity.units import MILLISECOND_NS

__all__ = ["Claims", "InvalidTokenError", "TokenSigner"]

_MIN_KEY_BYTES = 32
_MAX_USER_BYTES = 512
"""This keeps a token below `tokens.MAX_TOKEN_BYTES`."""


class InvalidTokenError(ValueError):
    """A token is malformed, has expired, or was signed with another key."""


@dataclass(frozen=True)
class Claims:
    """The content of a valid token."""

    user: str
    token_id: str
    """A random ID, which the caller can look up in a list of revoked tokens."""
    expires_s: float
    """The expiry time, in Unix seconds."""


class TokenSigner:
    """Issues and verifies tokens with HMAC-SHA256. `clock` returns the Unix time in seconds."""

    def __init__(self, key: str, *, clock: Callable[[], float] = time.time) -> None:
        if len(text_bytes("key", key)) < _MIN_KEY_BYTES:
            raise ValueError(f"key must have at least {_MIN_KEY_BYTES} bytes; use secrets.token_hex()")
        self._key, self._clock = key, clock

    def issue(self, user: str, lifetime_s: float = 3600) -> str:
        """Return a token that is valid for up to 366 days. It is not encrypted, so it reveals the user."""
        name = text_bytes("user", user)
        integer("the length of user in bytes", len(name), high=_MAX_USER_BYTES)
        lifetime_ms = duration_ns("lifetime_s", lifetime_s, tokens.MAX_LIFETIME_MS // 1000) // MILLISECOND_NS
        now_ms = self._now_ms()
        token = tokens.Token(name, secrets.token_hex(16), now_ms + lifetime_ms, now_ms)
        return tokens.issue(self._key, token).decode()

    def verify(self, token: str) -> Claims:
        """Return a token's claims, or raise `InvalidTokenError`.

        To allow for clock skew, a token is accepted for 5 seconds after it expires.
        """
        is_ascii = isinstance(token, str) and token.isascii()
        found = tokens.read(self._key, token.encode(), self._now_ms()) if is_ascii else None
        if found is None:
            raise InvalidTokenError("the token is malformed, has expired, or was signed with another key")
        return Claims(found.user.decode(), found.number, found.expires_ms / 1000)

    def _now_ms(self) -> int:
        return int(self._clock() * 1000)
