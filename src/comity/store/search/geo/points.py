"""Reads points. Replicas do this in the log, so it uses only arithmetic that IEEE 754 defines exactly."""

import re

from comity.store.search.tokens import number_of
from comity.store.types.sorted_sets.geohash import LATITUDE_RANGE, LONGITUDE_RANGE, encode_position, is_valid

MAX_POINT_BYTES = 128
_INSET_DEGREES = 1e-9
"""The eastern and northern edges belong to no cell, so a point there is moved into the last one."""

_split = re.compile(rb"[ ,]").split


def position_of(text: bytes) -> tuple[float, float] | None:
    """Return the two numbers of `longitude,latitude`, in any range. As in Redis, an empty one is 0."""
    if len(text) > MAX_POINT_BYTES or len(parts := _split(text, 1)) != 2:
        return None
    longitude, latitude = (number_of(part.lstrip()) if part else 0.0 for part in parts)
    return None if longitude is None or latitude is None else (longitude, latitude)


def geohash_of(text: bytes) -> float | None:
    """Return the number that an index holds for a point, or None if it is malformed or out of range."""
    if (position := position_of(text)) is None or not is_valid(position):
        return None
    longitude = min(position[0], LONGITUDE_RANGE[1] - _INSET_DEGREES)
    return float(encode_position(longitude, min(position[1], LATITUDE_RANGE[1] - _INSET_DEGREES)))
