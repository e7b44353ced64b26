"""Redis Cluster's 16,384 hash slots. Keys with the same hash tag share a slot."""

from binascii import crc_hqx
from collections.abc import Collection

SLOTS = 16384


def slot_of(key: bytes) -> int:
    """Return a key's slot: the CRC16 (XMODEM) of its non-empty `{hash tag}`, or else of the whole key."""
    start = key.find(b"{")
    if start >= 0:
        end = key.find(b"}", start + 1)
        if end > start + 1:
            key = key[start + 1 : end]
    return crc_hqx(key, 0) % SLOTS


def slot_of_prefix(prefix: bytes) -> int | None:
    """Return the slot of all keys that begin with `prefix`, or None unless it includes their hash tag."""
    tag, is_closed, _ = prefix.partition(b"{")[2].partition(b"}")
    return slot_of(prefix) if tag and is_closed else None


def slots_of(keys: Collection[bytes]) -> list[int]:
    """Return `slot_of` each key, faster if none has a hash tag."""
    if b"{" in b"".join(keys):
        return list(map(slot_of, keys))
    return [crc_hqx(key, 0) % SLOTS for key in keys]
