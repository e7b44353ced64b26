"""Signed, expiring authentication tokens, which any node can verify by itself.

A token is `comity_`, a msgpack payload in base64, and an HMAC-SHA256 signature. The signing key belongs to
one cluster, so the token is invalid in any other.
"""

import base64
import binascii
import hmac

import msgspec

PREFIX = b"comity_"
MAX_CLOCK_SKEW_MS = 5_000
"""The tolerated clock difference between nodes. A token is accepted for this long after it expires."""
MAX_TOKEN_BYTES = 1024
MAX_LIFETIME_MS = 366 * 86_400_000
ETCD_ID_PREFIX = "etcd-"
"""It begins the ID of a token that a login to etcd's API has yielded."""
ETCD_IDLE_MS = 3_600_000
"""Such a token ends when it has not been used for this long; see `comity.etcd.token_use`."""


class Token(msgspec.Struct, frozen=True, array_like=True):
    """The payload of an authentication token."""

    user: bytes
    number: str
    """The token's ID, by which it is revoked."""
    expires_ms: int
    """The expiry time, in Unix milliseconds."""
    issued_ms: int = 0
    """The issue time in Unix milliseconds, raised to at least `revocations.tokens_valid_from_ms`."""

    @property
    def is_only_for_etcd(self) -> bool:
        """Whether nothing but etcd's API accepts the token."""
        return self.number.startswith(ETCD_ID_PREFIX)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Token).decode


def issue(key: str, token: Token) -> bytes:
    """Sign a token and encode it as a password."""
    payload = base64.urlsafe_b64encode(_encode(token)).rstrip(b"=")
    return PREFIX + payload + b"." + _signature(key, payload)


def _signature(key: str, payload: bytes) -> bytes:
    return base64.urlsafe_b64encode(hmac.digest(key.encode(), b"comity token " + payload, "sha256")).rstrip(
        b"="
    )


def read(key: str, password: bytes, now_ms: int) -> Token | None:
    """Verify and decode a token. Return None if it is malformed, expired or not signed with `key`."""
    token = read_signed(key, password)
    return token if token is not None and now_ms <= token.expires_ms + MAX_CLOCK_SKEW_MS else None


def read_signed(key: str, password: bytes) -> Token | None:
    """Decode a token, even an expired one. Return None if it is malformed or not signed with `key`."""
    if not key or not password.startswith(PREFIX) or len(password) > MAX_TOKEN_BYTES:
        return None
    payload, _, signature = password.removeprefix(PREFIX).partition(b".")
    if not hmac.compare_digest(signature, _signature(key, payload)):
        return None
    try:
        return _decode(base64.urlsafe_b64decode(payload + b"=" * (-len(payload) % 4)))
    except binascii.Error, msgspec.MsgspecError:
        return None
