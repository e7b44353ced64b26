"""Finds the members of a geospatial index that lie in a box of coordinates, without decoding positions.

The bits that one coordinate has in a score compare like the coordinate, so a mask tests a member, and also
a whole geohash cell. Crowded cells on the edge of the box are halved until most members outside are skipped.
"""

import math
from collections.abc import Iterator

from comity.store.errors import Uncached
from comity.store.types.sorted_sets.geohash import (
    BITS_PER_COORDINATE,
    EARTH_RADIUS_M,
    LATITUDE_RANGE,
    encode_position,
    latitudes_around,
)
from comity.store.types.sorted_sets.order import scores_of, sortable_score
from comity.store.values.tree import Tree

MAX_UNDIVIDED_MEMBERS = 48
"""Testing this many members is cheaper than halving their cell."""
_MARGIN_DEGREES = 1e-5
"""A box is widened by this, which is far more than any rounding error."""
_SCORES = 1 << 2 * BITS_PER_COORDINATE
_LATITUDE_BITS = _SCORES // 3
_LONGITUDE_BITS = _LATITUDE_BITS << 1


class Box:
    """The positions between two longitudes and two latitudes, in degrees, and a narrow margin around them.
    The longitudes may lie beyond the date line.
    """

    def __init__(self, west: float, south: float, east: float, north: float) -> None:
        west, east = west - _MARGIN_DEGREES, east + _MARGIN_DEGREES
        south, north = max(south - _MARGIN_DEGREES, LATITUDE_RANGE[0]), north + _MARGIN_DEGREES
        low = encode_position((west + 180) % 360 - 180, south)
        high = encode_position((east + 180) % 360 - 180, min(north, LATITUDE_RANGE[1]))
        self._south = low & _LATITUDE_BITS
        self._north = high & _LATITUDE_BITS if north < LATITUDE_RANGE[1] - _MARGIN_DEGREES else _LATITUDE_BITS
        self._west = low & _LONGITUDE_BITS
        self._width = ((high & _LONGITUDE_BITS) - self._west) % _SCORES if east - west < 359 else _SCORES
        """How far the eastern edge's bits are above the western edge's, counted around the Earth."""

    @classmethod
    def around(cls, middle: tuple[float, float], east_west_m: float, north_south_m: float) -> Box:
        """Return a box with every position that is at most `north_south_m` north or south of `middle`, and
        at most `east_west_m` from it or from the point of its meridian at the position's latitude.
        """
        south, north = latitudes_around(middle[1], math.degrees(north_south_m / EARTH_RADIUS_M))
        # By the haversine formula, this bounds the sine of half the difference in longitude.
        sine = math.sin(min(east_west_m / EARTH_RADIUS_M, math.pi) / 2)
        sine /= math.cos(math.radians(max(-south, north)))
        reach = math.degrees(2 * math.asin(sine)) if sine < 0.999 else 180.0
        return cls(middle[0] - reach, south, middle[0] + reach, north)

    def select(self, keys: list[bytes]) -> list[tuple[bytes, float]]:
        """Return those keys of the score-ordered tree that are in the box, each with its score."""
        south, north, west, width = self._south, self._north, self._west, self._width
        return [
            (key, score)
            for key, score in zip(keys, scores_of(keys), strict=True)
            if south <= (bits := int(score)) & _LATITUDE_BITS <= north
            and ((bits & _LONGITUDE_BITS) - west) % _SCORES <= width
        ]

    def narrow(self, order: Tree, low: int, high: int, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """Yield rising ranges of ranks with all members that are in both the box and a cell. The cell has
        the scores [low, high) and the ranks [start, stop).
        """
        south, north = low & _LATITUDE_BITS, high - 1 & _LATITUDE_BITS
        if start >= stop or north < self._south or south > self._north:
            return
        west = ((low & _LONGITUDE_BITS) - self._west) % _SCORES
        east = west + (high - 1 - low & _LONGITUDE_BITS)
        if west > self._width and east < _SCORES:
            return
        is_inside = self._south <= south and north <= self._north and east <= self._width
        if is_inside or stop - start <= MAX_UNDIVIDED_MEMBERS:
            yield start, stop
            return
        middle = (low + high) // 2
        try:
            rank = order.rank(sortable_score(float(middle)))
        except Uncached:  # A scan fetches many leaves at once, where halving would fetch them one by one.
            yield start, stop
            return
        yield from self.narrow(order, low, middle, start, rank)
        yield from self.narrow(order, middle, high, rank, stop)
