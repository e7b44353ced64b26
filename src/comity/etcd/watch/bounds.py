"""Joins the ranges of many watchers into the bounds of one read."""

from collections.abc import Iterable

from comity.etcd.watch.index import UNBOUNDED
from comity.store.types.revisioned.layout import after_prefix

MAX_BOUND_BYTES = 512
"""The range of a longer key is widened, so that a read stays small."""


def bounds_of(ranges: Iterable[tuple[bytes, bytes]]) -> list[bytes]:
    """Return ascending keys at which spans start and stop in turns, and which cover all of etcd's ranges.
    After an odd number of them, the last span has no end.
    """
    bounds: list[bytes] = []
    for start, end in sorted(ranges):
        stop = None if end == UNBOUNDED else end or start + b"\0"
        if stop and len(stop) > MAX_BOUND_BYTES:
            stop = after_prefix(stop[:MAX_BOUND_BYTES])
        if bounds and start[:MAX_BOUND_BYTES] <= bounds[-1]:
            earlier = bounds.pop()
            stop = stop and max(stop, earlier)
        else:
            bounds.append(start[:MAX_BOUND_BYTES])
        if stop is None:
            break
        bounds.append(stop)
    return bounds
