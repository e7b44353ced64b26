"""A geospatial search skips distant members, and finds what measuring every member of its cells finds."""

import math
import random

import pytest
from tests.support.replies import parse_reply
from tests.support.state_machines import Log, Replica, words

from comity.store.limits import StoreLimits
from comity.store.types.sorted_sets import geo, geo_boxes
from comity.store.types.sorted_sets.geohash import LATITUDE_RANGE
from comity.store.types.sorted_sets.order import scores_of

TOP = LATITUDE_RANGE[1]


class Everywhere:
    """The reference model: a box that skips nothing."""

    def narrow(self, _order, _low, _high, start, stop):
        return [(start, stop)]

    def select(self, keys):
        return zip(keys, scores_of(keys), strict=True)


def generated_commands(rng):
    """Return commands that fill an index around some place, and searches of about its size."""
    longitude = rng.choice([-180, 180, 0, rng.uniform(-180, 180)])
    latitude = rng.choice([-TOP, TOP, 0, rng.uniform(-TOP, TOP)])
    spread = rng.choice([10 ** rng.uniform(-6, 2), 30, 180])

    def place():
        east = longitude + rng.choice([0, 1, 1, 1, 6]) * rng.uniform(-spread, spread)
        north = latitude + rng.choice([0, 1, 1, 1]) * rng.uniform(-spread, spread)
        return f"{east if abs(east) <= 180 else (east + 180) % 360 - 180} {max(-TOP, min(TOP, north))}"

    def length():
        return rng.choice([0, 2e7, 1e300, *[rng.uniform(0, 2e5) * spread] * 9])

    def search():
        middle = rng.choice([f"FROMLONLAT {place()}", f"FROMMEMBER {rng.randrange(300)}"])
        shapes = [f"{middle} BYRADIUS {length()} m", f"{middle} BYBOX {length()} {length()} m"]
        area = rng.choice([*shapes, *shapes, f"BYPOLYGON 4 {place()} {place()} {place()} {place()}"])
        order = rng.choice(["", "ASC", "DESC"]) + rng.choice(["", " COUNT 7", " COUNT 7 ANY"])
        return f"GEOSEARCH g {area} {order} WITHDIST WITHCOORD"

    fill = ["GEOADD g " + " ".join(f"{place()} {n}" for n in range(300)), "ZADD g -1 a 0.5 b inf c 1e17 d"]
    return [*map(words, fill)], [words(search()) for _ in range(15)]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(40))
def test_search_has_the_replies_and_counted_work_of_a_full_scan(seed, monkeypatch):
    monkeypatch.setattr(geo_boxes, "MAX_UNDIVIDED_MEMBERS", [0, 48][seed % 2])
    fill, searches = generated_commands(random.Random(seed))
    replica = Replica(Log(), limits=StoreLimits())
    replica.run(*fill)

    def outcomes():
        return [(replica.run(args), replica.machine.context.scanned_count) for args in searches]

    found = outcomes()
    assert any(parse_reply(reply) and visits for (reply,), visits in found)
    monkeypatch.setattr(geo._Area, "box", lambda _: Everywhere())
    assert found == outcomes()


def test_search_reads_few_of_the_members_around_its_circle_but_counts_them(monkeypatch):
    rng, replica, read = random.Random(0), Replica(Log(), limits=StoreLimits()), []
    ring = [(rng.uniform(0.06, 0.12), rng.uniform(0, math.tau)) for _ in range(5000)]
    places = [f"{far * math.cos(angle)} {far * math.sin(angle)} {n}" for n, (far, angle) in enumerate(ring)]
    replica.run(words("GEOADD g 0 0 near " + " ".join(places)))
    monkeypatch.setattr(geo_boxes, "scores_of", lambda keys: read.extend(keys) or scores_of(keys))
    assert replica.run(words("GEOSEARCHSTORE out g FROMLONLAT 0 0 BYRADIUS 3 km")) == [b":1\r\n"]
    assert len(read) < 300
    assert replica.machine.context.scanned_count > 3000
