"""The keys that the rows work on, and the arguments of their commands."""

import itertools
import math
import random
from collections.abc import Iterator
from hashlib import sha1

from benchmarks.cliffs.connection import Command, flat
from benchmarks.every_command.rows import BOTH, Row
from benchmarks.every_command.scripts import SCRIPTS

EPOCH_MS = 1_800_000_000_000
BITMAP_BITS = 80_000
CITY_LONGITUDE, CITY_LATITUDE = 13.2, 52.1
KM_PER_DEGREE = 111.2
FILTER_CAPACITY = 100_000


def _item(number: int) -> str:
    return (
        f'{{"sku":"A-{number}","title":"An_ordinary_item","price":{number}.95,"count":{number},"gift":false}}'
    )


def _job(items: int) -> str:
    """Return a JSON document with about 80 bytes for each item."""
    return f'{{"id":"job-1","attempts":0,"at":{EPOCH_MS},"items":[{",".join(map(_item, range(items)))}]}}'


def _members(count: int) -> list[str]:
    return [f"user:{number}" for number in range(count)]


TEXT, PAGE = "t" * 100, "p" * 10_000
CONSTANTS = {
    "text": TEXT,
    "page": PAGE,
    "json": _job(12),
    "item": _item(12),
    "patch": '{"id":"job-2","state":"active"}',
    "ten": " ".join(_members(20)[::2]),
    "texts": " ".join(f"text:{number}" for number in range(20)),
    "pairs": " ".join(f"text:{number} {TEXT}" for number in range(20)),
    "docs": " ".join(f"doc:{number}" for number in range(10)),
    **{name: sha1(text.encode()).hexdigest() for name, text in SCRIPTS.items()},
}


class Data:
    """Makes the commands for `keys` keys of each name. They are the same in every run."""

    def __init__(self, keys: int) -> None:
        self._keys = keys
        self._serials = itertools.count(1)
        self._random = random.Random(1)

    def one_round(self, row: Row) -> list[Command]:
        """Return the commands of a row, once for each key."""
        commands = []
        for key in range(self._keys):
            template = row.template.replace("@#", f"{row.size}#").replace("#", f":{key}")
            text = template.format(**self._variables(row.size), **CONSTANTS)
            commands += [tuple(command.split()) for command in text.split(";")]
        return commands

    def _variables(self, size: int) -> dict[str, object]:
        serial = next(self._serials)
        return {
            "i": serial,  # A new number.
            "t": EPOCH_MS + serial,  # A rising time.
            "m": f"user:{self._random.randrange(size)}",  # A member of the collection.
            "ten_new": " ".join(f"{serial}:{number}" for number in range(10)),
            "value": f"{serial:020}",
            "offset": self._random.randrange(BITMAP_BITS),
            "cursor": self._random.getrandbits(45),
            "place": " ".join(self._place()),
        }

    def _place(self) -> tuple[str, str]:
        return f"{13 + self._random.random():.5f}", f"{52 + self._random.random():.5f}"

    def for_core_rows(self) -> Iterator[list[Command]]:
        """Yield batches of commands that create what `CORE_ROWS` need."""
        yield [("SCRIPT", "LOAD", text) for text in SCRIPTS.values()]
        for key in range(self._keys):
            yield [
                ("MSET", f"text:{key}", TEXT, f"page:{key}", PAGE),
                ("SETBIT", f"bits:{key}", BITMAP_BITS, 1),
                *flat(self._collections(size, key) for size in BOTH),
                ("XGROUP", "CREATE", f"jobs:{key}", "group", 0, "MKSTREAM"),
                ("XGROUP", "CREATE", f"stream1000:{key}", "group", 0),
                ("XREADGROUP", "GROUP", "group", "worker", "COUNT", 20, "STREAMS", f"stream1000:{key}", ">"),
            ]
        yield from ([command] for command in self._city())

    def _collections(self, size: int, key: int) -> list[Command]:
        members, suffix, generator = _members(size), f"{size}:{key}", self._random
        return [
            ("RPUSH", f"list{suffix}", *generator.sample(members, size)),
            ("SADD", f"set{suffix}", *members),
            ("SADD", f"other{suffix}", *_members(2 * size)[::2]),
            ("HSET", f"hash{suffix}", *flat((each, f"{generator.getrandbits(80):020x}") for each in members)),
            ("PFADD", f"log{suffix}", f"key:{key}", *members),
            ("ZADD", f"zset{suffix}", *flat((EPOCH_MS - generator.randrange(10**6), m) for m in members)),
            ("GEOADD", f"geo{suffix}", *flat((*self._place(), each) for each in members)),
            *(("XADD", f"stream{suffix}", "*", "event", "seen", "by", each) for each in members),
        ]

    def _city(self) -> Iterator[Command]:
        """Create an index of 300 members within 3 km of its centre, and 40,000 that are 6 to 20 km away."""
        places = [self._around(0, 2.9) for _ in range(300)] + [self._around(6, 20) for _ in range(40_000)]
        members = [(*place, f"user:{number}") for number, place in enumerate(places)]
        for start in range(0, len(members), 2000):
            yield ("GEOADD", "city", *flat(members[start : start + 2000]))

    def _around(self, near_km: float, far_km: float) -> tuple[float, float]:
        degrees = math.sqrt(self._random.uniform(near_km**2, far_km**2)) / KM_PER_DEGREE
        angle = self._random.uniform(0, math.tau)
        east = degrees * math.cos(angle) / math.cos(math.radians(CITY_LATITUDE))
        return CITY_LONGITUDE + east, CITY_LATITUDE + degrees * math.sin(angle)

    def for_module_rows(self) -> Iterator[list[Command]]:
        """Yield batches that create what `MODULE_ROWS` need. Each batch has commands of one module."""
        large, members = _job(1000), _members(1000)
        for key in range(self._keys):
            yield [
                ("JSON.SET", f"doc:{key}", "$", CONSTANTS["json"]),
                ("JSON.SET", f"doc1000:{key}", "$", large),
            ]
            yield [
                ("BF.RESERVE", f"seen:{key}", 0.01, FILTER_CAPACITY),
                ("BF.MADD", f"seen:{key}", *members),
                ("BF.MADD", f"grown:{key}", *members),  # With the default capacity, this takes four layers.
            ]
