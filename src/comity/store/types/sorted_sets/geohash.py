"""Positions on the Earth as 52-bit scores, which interleave the bits of longitude and latitude."""

from __future__ import annotations

import math

BITS_PER_COORDINATE = 26
LONGITUDE_RANGE = (-180.0, 180.0)
"""The range of valid longitudes, in degrees."""
LATITUDE_RANGE = (-85.05112878, 85.05112878)
"""The latitude range of the Web Mercator projection."""
EARTH_RADIUS_M = 6372797.560856
"""The Earth's radius in metres, as Redis defines it."""
UNITS = {b"m": 1.0, b"km": 1000.0, b"ft": 0.3048, b"mi": 1609.34}
"""The metres in each unit of distance."""


def is_valid(position: tuple[float, float]) -> bool:
    """Return whether a (longitude, latitude) is within the ranges."""
    return abs(position[0]) <= LONGITUDE_RANGE[1] and abs(position[1]) <= LATITUDE_RANGE[1]


def _spread_bits(number: int) -> int:
    """Spread the bits of a number to the even bit positions."""
    for shift, mask in (
        (16, 0x0000FFFF0000FFFF), (8, 0x00FF00FF00FF00FF), (4, 0x0F0F0F0F0F0F0F0F),
        (2, 0x3333333333333333), (1, 0x5555555555555555),
    ):  # fmt: skip
        number = (number | number << shift) & mask
    return number


def _compact_bits(number: int) -> int:
    """Collect the even bits of a number, reversing `_spread_bits`."""
    number &= 0x5555555555555555
    for shift, mask in (
        (1, 0x3333333333333333), (2, 0x0F0F0F0F0F0F0F0F), (4, 0x00FF00FF00FF00FF),
        (8, 0x0000FFFF0000FFFF), (16, 0x00000000FFFFFFFF),
    ):  # fmt: skip
        number = (number | number >> shift) & mask
    return number


def _quantize(value: float, limits: tuple[float, float], steps: int) -> int:
    low, high = limits
    return int((value - low) / (high - low) * (1 << steps))


def encode_position(longitude: float, latitude: float, limits: tuple[float, float] = LATITUDE_RANGE) -> int:
    """Return the 52-bit geohash score of a position."""
    return (
        _spread_bits(_quantize(latitude, limits, BITS_PER_COORDINATE))
        | _spread_bits(_quantize(longitude, LONGITUDE_RANGE, BITS_PER_COORDINATE)) << 1
    )


def decode_position(score: float) -> tuple[float, float]:
    """Return the (longitude, latitude) at the centre of a score's geohash cell."""
    bits = int(score)
    found = []
    for part, (low, high) in (
        (_compact_bits(bits >> 1), LONGITUDE_RANGE),
        (_compact_bits(bits), LATITUDE_RANGE),
    ):
        size = high - low
        lower = low + part / (1 << BITS_PER_COORDINATE) * size
        upper = low + (part + 1) / (1 << BITS_PER_COORDINATE) * size
        found.append(max(low, min(high, (lower + upper) / 2)))
    return found[0], found[1]


def distance(one: tuple[float, float], other: tuple[float, float]) -> float:
    """Return the great-circle distance between two positions, in metres."""
    (lon1, lat1), (lon2, lat2) = ((math.radians(lon), math.radians(lat)) for lon, lat in (one, other))
    v = math.sin((lon2 - lon1) / 2)
    if v == 0.0:
        return EARTH_RADIUS_M * abs(lat2 - lat1)
    u = math.sin((lat2 - lat1) / 2)
    return 2 * EARTH_RADIUS_M * math.asin(math.sqrt(u * u + math.cos(lat1) * math.cos(lat2) * v * v))


def latitudes_around(latitude: float, north_south: float) -> tuple[float, float]:
    """Return the lowest and the highest valid latitude within `north_south` degrees of one."""
    return max(LATITUDE_RANGE[0], latitude - north_south), min(LATITUDE_RANGE[1], latitude + north_south)


def covering_ranges(
    middle: tuple[float, float], east_west: float, north_south: float, across: int = 1
) -> list[tuple[int, int]]:
    """Return the score ranges [low, high) of the cells that overlap a box, which reaches this many degrees
    to each side of its middle. The cells are the smallest of which `across` span the box.
    """
    low, high = latitudes_around(middle[1], north_south)
    steps = BITS_PER_COORDINATE
    size = 360.0 / (1 << steps), (LATITUDE_RANGE[1] - LATITUDE_RANGE[0]) / (1 << steps)
    while steps > 1 and (across * size[0] < 2 * east_west or across * size[1] < 2 * north_south):
        steps -= 1
        size = size[0] * 2, size[1] * 2
    first = _quantize(low, LATITUDE_RANGE, steps)
    last = min(_quantize(high, LATITUDE_RANGE, steps), (1 << steps) - 1)
    west = math.floor((middle[0] - east_west + 180) / size[0])
    east = math.floor((middle[0] + east_west + 180) / size[0])
    columns = dict.fromkeys(column % (1 << steps) for column in range(west, east + 1))
    shift = 2 * (BITS_PER_COORDINATE - steps)
    cells = [
        _spread_bits(row) | _spread_bits(column) << 1 for row in range(first, last + 1) for column in columns
    ]
    return sorted((cell << shift, cell + 1 << shift) for cell in cells)
