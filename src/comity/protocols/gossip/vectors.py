"""Version vectors as dictionaries (origin -> number of delivered writes), and session tokens.

`comity.clocks.VectorClock` is the immutable equivalent. A replica updates dictionaries in place and sends
them as sorted pairs.
"""

from collections.abc import Mapping, Sequence
from functools import lru_cache

import msgspec

Counts = Mapping[int, int]
"""A version vector: the number of writes from each origin (the ID under which a replica writes)."""

MAX_TOKEN_ORIGINS = 4096
"""The maximum number of origins in a session token."""
TOKEN_CACHE_SIZE = 256
"""A small cache suffices, because the replies of one turn share a token."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[tuple[int, int]])


def sorted_pairs(counts: Counts) -> list[tuple[int, int]]:
    """Return a vector's nonzero (origin, counter) pairs, sorted by origin."""
    return [(node, counts[node]) for node in sorted(counts) if counts[node]]


def dominates(counts: Counts, other: Counts | Sequence[tuple[int, int]]) -> bool:
    """Return True if `counts` is at least `other` for every origin."""
    # The test for `dict` is much faster than that for the abstract class.
    for node, count in other.items() if isinstance(other, (dict, Mapping)) else other:
        if counts.get(node, 0) < count:
            return False
    return True


def pointwise_max(left: Counts, right: Counts) -> dict[int, int]:
    """Return the pointwise maximum of two version vectors."""
    result = dict(left)
    for node, count in right.items():
        if count > result.get(node, 0):
            result[node] = count
    return result


def pointwise_min(left: Counts, right: Counts) -> dict[int, int]:
    """Return the pointwise minimum of two version vectors."""
    return {node: min(left[node], right[node]) for node in sorted(left) if right.get(node, 0)}


def encode_token(counts: Counts) -> bytes:
    """Encode a version vector as a session token."""
    return _encoder.encode(sorted_pairs(counts))


@lru_cache(TOKEN_CACHE_SIZE)
def decode_token(token: bytes) -> Counts | None:
    """Decode a session token. Return {} for an empty token and None for an invalid one."""
    if not token:
        return {}
    try:
        found = _decoder.decode(token)
    except msgspec.DecodeError:
        return None
    if len(found) > MAX_TOKEN_ORIGINS or any(node < 1 or count < 0 for node, count in found):
        return None
    return dict(found)


@lru_cache(TOKEN_CACHE_SIZE)
def joined_tokens(first: bytes, second: bytes) -> bytes:
    """Return a session token that covers both tokens. An invalid token counts as empty."""
    left, right = decode_token(first), decode_token(second)
    if left is None or right is None:
        return second if left is None else first
    return encode_token(pointwise_max(left, right)) if left or right else b""
