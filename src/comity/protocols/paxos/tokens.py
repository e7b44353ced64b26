"""Session tokens for CASPaxos.

Ballots of different keys are not comparable, so a token records one key and the highest ballot seen for it. A
session that has seen several keys always reads from a quorum. This gives all four session guarantees (Terry
et al., 1994), also across keys.
"""

from hashlib import blake2b

import msgspec

from comity.protocols.paxos.ballots import NONE, Ballot

MANY_KEYS_TOKEN = b"*"
"""The token of a session that has seen more than one key."""


class Seen(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A session token: the digest of a key and the highest ballot seen for that key."""

    digest: bytes
    ballot: Ballot


_encode = msgspec.msgpack.Encoder().encode
_seen = msgspec.msgpack.Decoder(Seen)


def digest_of(key: bytes) -> bytes:
    """Return the 16-byte hash that identifies `key` in a token."""
    return blake2b(key, digest_size=16).digest()


def token_after(token: bytes, key: bytes, ballot: Ballot) -> bytes:
    """Return the session token after the session has seen `ballot` of `key`."""
    if token == MANY_KEYS_TOKEN:
        return MANY_KEYS_TOKEN
    digest = digest_of(key)
    if token:
        seen = _read(token)
        if seen is None or seen.digest != digest:
            return MANY_KEYS_TOKEN
        ballot = max(ballot, seen.ballot)
    return _encode(Seen(digest, ballot))


def merge_tokens(first: bytes, second: bytes) -> bytes:
    """Merge two session tokens into one that covers both."""
    if not first or not second or first == second:
        return first or second
    left, right = _read(first), _read(second)
    if MANY_KEYS_TOKEN in (first, second) or left is None or right is None or left.digest != right.digest:
        return MANY_KEYS_TOKEN
    return first if left.ballot >= right.ballot else second


def ballot_seen(token: bytes, key: bytes) -> Ballot | None:
    """Return the minimum ballot for a local read of `key`, or None if the session needs a quorum read."""
    if not token:
        return NONE
    if token == MANY_KEYS_TOKEN:
        return None
    seen = _read(token)
    return seen.ballot if seen is not None and seen.digest == digest_of(key) else None


def _read(token: bytes) -> Seen | None:
    try:
        return _seen.decode(token)
    except msgspec.DecodeError:
        return None
