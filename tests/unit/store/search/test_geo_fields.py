"""GEO fields, compared with the distances of all points."""

import json
import math
import random

import pytest
from tests.support.search_shards import Shards, search_words

from comity.store.errors import CommandError


def found(shards, query, options=""):
    return sorted(shards.search(search_words(query, f"NOCONTENT LIMIT 0 1000 {options}"))[1:])


def random_point(rng):
    """Return a point that is often near the date line or a pole, or on an edge of the map."""
    longitude = rng.choice([rng.uniform(0, 180), 180 - rng.random() ** 4, 180, 0])
    latitude = rng.choice([rng.uniform(0, 85), 85.05 - rng.random(), 85.05112878, rng.random() ** 4])
    return round(rng.choice([-1, 1]) * longitude, 8), round(rng.choice([-1, 1]) * latitude, 8)


def metres_between(*points):
    angles = [map(math.radians, point) for point in points]
    ends = [(math.cos(y) * math.cos(x), math.cos(y) * math.sin(x), math.sin(y)) for x, y in angles]
    return 2 * 6372797.560856 * math.asin(min(1, math.dist(*ends) / 2))


@pytest.mark.slow
def test_circles_find_all_points_across_the_poles_and_the_date_line():
    rng = random.Random(1)
    shards = Shards("ON JSON SCHEMA $.at AS at GEO", 2)
    places = {b"k%03d" % n: [random_point(rng) for _ in range(n % 3)] for n in range(120)}
    for points_of in (lambda _: [(1, 1)], places.get):
        texts = {key: json.dumps({"at": [f"{x},{y}" for x, y in points_of(key)]}) for key in places}
        shards.write([[b"JSON.SET", key, b"$", text.encode()] for key, text in texts.items()])
    for _ in range(100):
        center = x, y = random_point(rng)
        away = {key: min(metres_between(center, at) for at in ats) for key, ats in places.items() if ats}
        edge = sorted(away, key=away.get)[int(rng.random() ** 3 * len(away))]
        radius = away[edge] + 1
        while any(abs(each - radius) < 0.5 for each in away.values()):  # A geohash is that imprecise.
            radius += 1
        query, inside = f"@at:[{x} {y} {radius} m]", [key for key in away if away[key] < radius]
        assert found(shards, query) == inside, query
        assert found(shards, "-" + query, f"INKEYS 2 k000 {edge.decode()}") == [b"k000"], query


@pytest.fixture(scope="module")
def towns():
    shards = Shards("SCHEMA at GEO INDEXMISSING n NUMERIC at AS unindexed GEO NOINDEX")
    texts = [b"10,50", b"10 50.01", b"10, 50.1", b"10 ,50", b"10", b"", b"10,86", b"181,0", b"nan,0"]
    shards.write([[b"HSET", b"k%d" % n, b"at", text] for n, text in enumerate(texts)])
    shards.write([[b"HSET", b"nowhere", b"n", b"1"]])
    return shards


@pytest.mark.parametrize(
    ("query", "options", "keys"),
    [
        ("*", "", b"k0 k1 k2 nowhere"),
        ("@at:[10 50 1 km]", "", b"k0"),
        ("@at:[10 50 1 MI]", "", b"k0 k1"),
        ("@at:[$x $y $r $u]", "PARAMS 8 x 10 y 50 r 4000 u ft", b"k0 k1"),
        ("-@at:[10 50 1 km]", "GEOFILTER at 10 50 2 km", b"k1"),
        ("@at:[-170 -50 inf m]", "", b"k0 k1 k2"),
        ("@at:[0 90 20000 km] | @unindexed:[10 50 1 km]", "", b""),
        ("ismissing(@at)", "", b"nowhere"),
    ],
)
def test_queries_find_the_hashes_with_valid_points(towns, query, options, keys):
    assert found(towns, query, options) == keys.split()


@pytest.mark.parametrize(
    ("query", "options", "error"),
    [
        ("@at:[0 91 1 m]", "", "^Invalid GeoFilter lat/lon"),
        ("@at:[0 0 0 m]", "", "^Invalid GeoFilter radius"),
        ("@at:[0 0 1 $u]", "PARAMS 2 u m]", "^Invalid GeoFilter unit"),
        ("*", "GEOFILTER at 0 0 1 yd", "^Unknown distance unit yd"),
        ("*", "GEOFILTER n 0 0 1 m", "no GEO field"),
    ],
)
def test_invalid_circles_are_rejected(towns, query, options, error):
    with pytest.raises(CommandError, match=error):
        found(towns, query, options)
