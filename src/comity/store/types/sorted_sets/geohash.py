"""Positions on the Earth as 52-bit scores, which interleave the bits of longitude and latitude."""

import math

BITS_PER_COORDINATE = 26
_STEPS = float(1 << BITS_PER_COORDINATE)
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
    number = (number | number << 16) & 0x0000FFFF0000FFFF
    number = (number | number << 8) & 0x00FF00FF00FF00FF
    number = (number | number << 4) & 0x0F0F0F0F0F0F0F0F
    number = (number | number << 2) & 0x3333333333333333
    return (number | number << 1) & 0x5555555555555555


def _compact_bits(number: int) -> int:
    """Collect the even bits of a number, reversing `_spread_bits`."""
    number &= 0x5555555555555555
    number = (number | number >> 1) & 0x3333333333333333
    number = (number | number >> 2) & 0x0F0F0F0F0F0F0F0F
    number = (number | number >> 4) & 0x00FF00FF00FF00FF
    number = (number | number >> 8) & 0x0000FFFF0000FFFF
    return (number | number >> 16) & 0x00000000FFFFFFFF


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
    longitude, latitude = _compact_bits(bits >> 1), _compact_bits(bits)
    return _middle_of_step(longitude, LONGITUDE_RANGE), _middle_of_step(latitude, LATITUDE_RANGE)


def _middle_of_step(step: int, limits: tuple[float, float]) -> float:
    low, high = limits
    size = high - low
    middle = ((low + step / _STEPS * size) + (low + (step + 1) / _STEPS * size)) / 2
    return min(middle, high)


def distance(one: tuple[float, float], other: tuple[float, float]) -> float:
    """Return the great-circle distance between two positions, in metres."""
    lat1, lat2 = math.radians(one[1]), math.radians(other[1])
    v = math.sin((math.radians(other[0]) - math.radians(one[0])) / 2)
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
