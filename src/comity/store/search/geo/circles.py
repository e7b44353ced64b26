"""Finds the points in a circle: it lists the geohash cells around it, and measures each point in them."""

from collections.abc import Iterable, Iterator
from math import asin, cos, degrees, pi, radians, sin

from comity.store.search import terms
from comity.store.search.effort import LOOKUP, Effort
from comity.store.search.key_sets import tails
from comity.store.search.query import Within
from comity.store.types.sorted_sets import geohash
from comity.store.values.tree import Tree

POINT_EFFORT = LOOKUP
"""The effort of measuring the distance of one point."""
CELLS_ACROSS = 3
"""More cells fit a circle more closely, but each costs two lookups."""


def contains(circle: Within, point: float) -> bool:
    """Return whether the point with a geohash lies in a circle."""
    return geohash.distance(circle.center, geohash.decode_position(point)) <= circle.radius_m


def spans_around(circle: Within) -> list[terms.Span]:
    """Return disjoint spans that have all points of a circle, also across a pole or the date line."""
    angle, latitude = circle.radius_m / geohash.EARTH_RADIUS_M, radians(abs(circle.center[1]))
    has_pole = latitude + angle >= pi / 2
    east_west = 180.0 if has_pole else degrees(asin(min(1.0, sin(angle) / cos(latitude))))
    return [
        (terms.number_prefix(circle.field, low), terms.number_prefix(circle.field, high))
        for low, high in geohash.covering_ranges(circle.center, east_west, degrees(angle), CELLS_ACROSS)
    ]


def keys_within(
    circle: Within, tree: Tree, positions: Iterable[tuple[int, int]], effort: Effort
) -> Iterator[list[bytes]]:
    """Yield the key of each point in a circle, given the positions of `spans_around` in the terms."""
    for start, stop in positions:
        for entries in tails(tree, start, stop, 0, effort):
            effort.spend(POINT_EFFORT * len(entries))
            yield [key for point, key in map(terms.split_number, entries) if contains(circle, point)]
