"""The version of a key: the log index of its last write.

As in Redis, WATCH ignores some writes, such as those to a stream's consumer groups, but a script's reads must
notice them. From format 10 on, the high bits of the version after such a write therefore hold the distance
back to the last write that WATCH notices. Any ordinary write clears them at no cost.

The expiry of a field changes a hash without a write. From format 14 on, a hash with expired fields that are
not reclaimed yet therefore reports a negative version, which changes with each further expiry.
"""

from xxhash import xxh3_64_intdigest

INDEX_BITS = 44
INDEX_MASK = (1 << INDEX_BITS) - 1
"""The bits of a version that hold the log index."""
MAX_DISTANCE = (1 << 19) - 1
"""WATCH does notice a write that comes more log entries than this after the last one that it has noticed."""

WATCHED = -4
"""In place of the last deletion of an existing key that was read: only changes that WATCH notices count."""


def watched_index(version: int) -> int:
    """Return the log index of the last write that WATCH notices. A negative version stands for itself."""
    return version if version < 0 else (version & INDEX_MASK) - (version >> INDEX_BITS)


def expired_fields_version(stored: int, next_expiry_ms: int) -> int:
    """Return the version of a hash with expired fields, given when its next field expires (0 for never)."""
    return ~(xxh3_64_intdigest(b"%d %d" % (stored, next_expiry_ms)) >> 1)


def has_changed(watch: tuple[bytes, int, int], current: tuple[int, int]) -> bool | None:
    """Return whether a watched key has changed, judging by its current (version, last deletion). Return None
    if it is still missing, and only its group can tell whether it has existed in between.
    """
    _, version, deleted = watch
    if version or current[0]:
        return watched_index(version) != watched_index(current[0])
    return False if deleted == current[1] else None


def unwatched_version(before: int, index: int) -> int:
    """Return the version of a key after a write at `index` that WATCH ignores."""
    distance = index - watched_index(before)
    return index | distance << INDEX_BITS if 0 < distance <= MAX_DISTANCE else index
