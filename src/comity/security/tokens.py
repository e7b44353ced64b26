"""Signed, expiring authentication tokens, which any node can verify by itself.

A token is `comity_`, a msgpack payload in base64, and an HMAC-SHA256 signature. The signing key belongs to
one cluster, so the token is invalid in any other.
"""

from __future__ import annotations

import base64
import binascii
import hmac
from collections.abc import Mapping

import msgspec

PREFIX = b"comity_"
SKEW_MS = 5_000
"""The tolerated clock difference between nodes. A token is accepted for this long after it expires."""
MOST_BYTES = 1024
MOST_LIFE_MS = 366 * 86_400_000


class Token(msgspec.Struct, frozen=True, array_like=True):
    """The payload of an authentication token."""

    user: bytes
    number: str
    """The token's ID, by which it is revoked."""
    ends_ms: int
    """The expiry time, in Unix milliseconds."""
    made_ms: int = 0


def of_gone(user: bytes) -> str:
    """Return the revocation-list key that stands for all tokens of a deleted user."""
    return "=" + user.hex()


def gone_until(revoked: Mapping[str, int], user: bytes) -> int:
    """Return when a user of this name was last deleted, or 0. Tokens issued until then are invalid."""
    return revoked.get(of_gone(user), MOST_LIFE_MS) - MOST_LIFE_MS


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Token).decode


def issue(key: str, token: Token) -> bytes:
    """Sign a token and encode it as a password."""
    said = base64.urlsafe_b64encode(_encode(token)).rstrip(b"=")
    return PREFIX + said + b"." + _signature(key, said)


def _signature(key: str, said: bytes) -> bytes:
    return base64.urlsafe_b64encode(hmac.digest(key.encode(), b"comity token " + said, "sha256")).rstrip(b"=")


def read(key: str, password: bytes, now_ms: int) -> Token | None:
    """Verify and decode a token. Return None if it is malformed, expired or not signed with `key`."""
    if not key or not password.startswith(PREFIX) or len(password) > MOST_BYTES:
        return None
    said, _, signature = password.removeprefix(PREFIX).partition(b".")
    if not hmac.compare_digest(signature, _signature(key, said)):
        return None
    try:
        token = _decode(base64.urlsafe_b64decode(said + b"=" * (-len(said) % 4)))
    except (binascii.Error, msgspec.MsgspecError):
        return None
    return token if now_ms <= token.ends_ms + SKEW_MS else None
