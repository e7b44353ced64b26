"""What a map, its fronts and the status tools have to agree on. The numbers are part of the format."""

from typing import NamedTuple

FIRST_LONG = 10**14
NEARLY_FULL_PERCENT = 90
"""From this share of its quota on, a store raises a warning, and frees compacted history without a grace."""


def is_long(revision: int) -> bool:
    """Return whether a revision has more digits than Lua's JSON keeps."""
    return revision >= FIRST_LONG


class MapInfo(NamedTuple):
    """The fields of the reply to REV.INFO, in their order. Format 17 ends with `cluster`."""

    revision: int
    clock_ms: int
    leases: int
    has_work: int
    compacted: int
    names: int
    size_bytes: int
    cluster: bytes
    quota_bytes: int | None = None
    """0 unless the map has been made a store."""
    is_full: int = 0
    is_short: int = 0
    """Whether its jumps go to short revisions."""
