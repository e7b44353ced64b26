"""Random searches of random documents give the result of a full scan, with any number of shards."""

import json
import random
import struct
from dataclasses import dataclass, field
from functools import cache

import pytest
from tests.support.search_shards import Shards, search_words
from tests.support.state_machines import SMALL, START_MS

from comity.store.limits import StoreLimits
from comity.store.search import key_sets, ordering, results
from comity.store.search.shard_search import search_command

FIELDS = {
    "id": "TAG",
    "kind": "TAG INDEXMISSING",
    "n": "NUMERIC INDEXMISSING",
    "rank": "NUMERIC",
    "text": "TEXT",
    "v": "VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2",
}
SCHEMAS = {
    "HASH": "SCHEMA " + " ".join(f"{name} {kind}" for name, kind in FIELDS.items()),
    "JSON": "ON JSON SCHEMA " + " ".join(f"$.{name} AS {name} {kind}" for name, kind in FIELDS.items()),
}
LIMITS = StoreLimits(replicated=SMALL.replicated)
"""Deep trees and slow reclaiming, so that many expired keys remain."""
KEY_COUNT = 300
WORDS = ["tea", "team", "steam", "pot", "spot", "cup"]
PARAMS = [b"PARAMS", b"2", b"origin", struct.pack("<2f", 0, 0)]


@dataclass
class Document:
    values: dict
    expires_ms: int = 0
    field_expiry: dict = field(default_factory=dict)

    def at(self, now_ms):
        """Return the unexpired values, or None if a search cannot find the document."""
        values = {
            name: x for name, x in self.values.items() if self.field_expiry.get(name, now_ms + 1) > now_ms
        }
        return (
            None if 0 < self.expires_ms <= now_ms or not values or values.get("rank") == ["bad"] else values
        )


def random_values(rng, on):
    values = {
        "id": [f"id{rng.randrange(100)}"],
        "kind": rng.choices(["usual", "odd", "rare"], [90, 8, 2], k=rng.choice([1, 1, 1, 2])),
        "n": [rng.randrange(-20, 20) for _ in range(1 if on == "HASH" else rng.choice([1, 1, 3]))],
        "rank": ["bad" if rng.random() < 0.2 else rng.randrange(3)],
        "text": [" ".join(rng.choices(WORDS, k=rng.choice([1, 2, 3, 40])))],
        "v": [rng.randrange(-9, 9), rng.randrange(-9, 9)],
    }
    return {
        name: x
        for name, x in values.items()
        if name == "id" or rng.random() < (0.2 if name == "rank" else 0.9)
    }


def hash_value(name, values):
    return struct.pack("<2f", *values) if name == "v" else ",".join(map(str, values)).encode()


class World:
    def __init__(self, rng, on, shard_counts):
        self.rng, self.on, self.now_ms = rng, on, START_MS
        self.clusters = [Shards(SCHEMAS[on], count, LIMITS) for count in shard_counts]
        self.documents = {}

    def write(self, count, ttl_chance, passed_ms=0):
        self.now_ms += passed_ms
        commands = []
        for number in self.rng.sample(range(KEY_COUNT), count):
            key = b"%c:%d" % (b"aabc"[number % 4], number)
            self.documents.pop(key, None)
            commands.append([b"DEL", key])
            if self.rng.random() < 0.9:
                commands += self._create(key, ttl_chance)
        for cluster in self.clusters:
            cluster.write(commands, self.now_ms)

    def _create(self, key, ttl_chance):
        rng = self.rng
        document = self.documents[key] = Document(random_values(rng, self.on))
        if self.on == "JSON":
            yield [
                b"JSON.SET",
                key,
                b"$",
                json.dumps(document.values | {"id": document.values["id"][0]}).encode(),
            ]
        else:
            yield from (
                [b"HSET", key, name.encode(), hash_value(name, x)] for name, x in document.values.items()
            )
        if rng.random() < ttl_chance:
            document.expires_ms = self.now_ms + rng.randrange(1, 100)
            yield [b"PEXPIREAT", key, b"%d" % document.expires_ms]
        if self.on == "HASH" and rng.random() < ttl_chance:
            for name in rng.sample(
                sorted(document.values), rng.choice([1, len(document.values) // 2 + 1, len(document.values)])
            ):
                at = document.field_expiry[name] = self.now_ms + rng.randrange(1, 100)
                yield [b"HPEXPIREAT", key, b"%d" % at, b"FIELDS", b"1", name.encode()]

    def visible(self, skipped):
        found = {key: each.at(self.now_ms) for key, each in sorted(self.documents.items())}
        return {key: values for key, values in found.items() if values and not key.startswith(skipped)}


def distance(values):
    return values["v"][0] ** 2 + values["v"][1] ** 2 if "v" in values else None


def random_leaf(rng):
    """Return the text of a condition, and its meaning."""
    tag, name = rng.choice(["usual", "usual", "odd", "rare"]), f"id{rng.randrange(110)}"
    low, word, other = rng.randrange(-22, 22), rng.choice(WORDS), rng.choice(WORDS)
    high, radius = low + rng.choice([0, 1, 30]), rng.choice([2, 50])

    def text(values):
        return f" {values.get('text', [''])[0]} "

    return rng.choice(
        [
            *[(f"@kind:{{{tag}}}", lambda x: tag in x.get("kind", ()))] * 3,
            *[(f"@id:{{{name}}}", lambda x: name in x.get("id", ()))] * 2,
            (f"@id:{{{name[:3]}*}}", lambda x: x.get("id", [""])[0].startswith(name[:3])),
            (f"@n:[{low} {high}]", lambda x: any(low <= n <= high for n in x.get("n", ()))),
            (f"@text:{word}", lambda x: f" {word} " in text(x)),
            (f"@text:*{word}", lambda x: f"{word} " in text(x)),
            (f"@text:*{word}*", lambda x: word in text(x)),
            (f'@text:"{word} {other}"', lambda x: f" {word} {other} " in text(x)),
            ("ismissing(@kind)", lambda x: "kind" not in x),
            (f"@v:[VECTOR_RANGE {radius} $origin]", lambda x: "v" in x and distance(x) <= radius),
        ]
    )


def random_condition(rng, depth):
    if not depth or rng.random() < 0.25:
        return random_leaf(rng)
    operator = rng.choice("-- &|")
    if operator == "-":
        text, holds = random_condition(rng, depth - 1)
        return f"-({text})", lambda x: not holds(x)
    texts, parts = zip(*(random_condition(rng, depth - 1) for _ in range(rng.choice([2, 2, 3]))), strict=True)
    joined = (" | " if operator == "|" else " ").join(f"({text})" for text in texts)
    return joined, lambda x: (any if operator == "|" else all)(part(x) for part in parts)


def random_search(rng, visible):
    """Return the words of a search, and its reply."""
    query, holds = ("*", bool) if rng.random() < 0.15 else random_condition(rng, rng.randrange(4))
    keys, options, sorts = [key for key in visible if holds(visible[key])], "", ["", "n", "n", "rank", "text"]
    if rng.random() < 0.1:
        named = [b"nothing", *rng.sample(sorted(visible), min(20, len(visible)))]
        keys, options = (
            [key for key in keys if key in named],
            f"INKEYS {len(named)} {b' '.join(named).decode()}",
        )
    distances, variant = {}, rng.random()
    if variant < 0.25:
        count = rng.choice([1, 5, 1000])
        query = f"({query})=>[KNN {count} @v $origin AS d]"
        nearest = sorted((distance(visible[key]), key) for key in keys if "v" in visible[key])[:count]
        distances = {key: found for found, key in nearest}
        keys, sorts = list(distances), [*sorts, "d", "d"]
    elif variant < 0.35 and query != "*":
        query = f"({query}) | @v:[VECTOR_RANGE 30 $origin]=>{{$YIELD_DISTANCE_AS: d}}"
        distances = {key: distance(x) for key, x in visible.items() if "v" in x and distance(x) <= 30}
        keys = sorted({*keys, *(key for key in distances if not options or key in named)})
        sorts += ["d", "d"]
    if name := rng.choice(sorts):
        is_descending = rng.random() < 0.5
        options += f" SORTBY {name} {'DESC' if is_descending else 'ASC'}"
        order = distances if name == "d" else {key: x[name][0] for key, x in visible.items() if name in x}
        valued = sorted(sorted(key for key in keys if key in order), key=order.get, reverse=is_descending)
        keys = valued + sorted(key for key in keys if key not in order)
    offset, count = rng.choice([(0, 0), (0, 3), (0, 10), (7, 5), (40, 20), (0, 1000)])
    reply = [len(keys)]
    for key in keys[offset : offset + count]:
        content = [b"d", b"%d" % distances[key]] if key in distances else []
        reply += key, content + ([b"id", visible[key]["id"][0].encode()] if "id" in visible[key] else [])
    return search_words(query, f"{options} LIMIT {offset} {count} RETURN 2 id d", *PARAMS), reply


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(key_sets, "CHUNK_KEYS", 7)
    monkeypatch.setattr(key_sets, "MAX_UNDIVIDED_KEYS", 100)
    monkeypatch.setattr(key_sets, "COMPARED_KEYS", 4)
    monkeypatch.setattr(ordering, "BACKWARD_ENTRIES", 9)
    monkeypatch.setattr(results, "MAX_WASTED_CONTENTS", 10)
    monkeypatch.setattr(results, "WINDOW_MARGIN", 0)


def marked(mark, seeds):
    return [pytest.param(seed, marks=mark) for seed in seeds]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *marked(pytest.mark.slow, [1]), *marked(pytest.mark.soak, range(3, 40))])
def test_search_gives_the_result_of_a_full_scan(seed):
    rng = random.Random(seed)
    world = World(rng, "JSON" if seed % 3 == 1 else "HASH", [1, 3])
    world.write(KEY_COUNT, ttl_chance=[0.4, 0.3, 0.03][seed % 3])
    for _ in range(4):
        visible = cache(world.visible)
        for _ in range(50 if seed else 10):
            skipped = rng.choice([(), (), (), (b"a:1", b"a:", b"d:"), (b"b:1",)])
            args, expected = random_search(rng, visible(skipped))
            for cluster in world.clusters:
                assert cluster.search(args, skipped) == expected, args
        assert world.clusters[1].info(skipped)[b"num_docs"] == len(world.visible(skipped))
        world.write(20, ttl_chance=0.1, passed_ms=35)


@pytest.mark.parametrize("seed", [*marked(pytest.mark.slow, [0]), *marked(pytest.mark.soak, range(1, 10))])
def test_search_on_a_view_is_unaffected_by_later_writes_and_flushes(seed):
    rng = random.Random(seed)
    world = World(rng, "JSON" if seed % 2 else "HASH", [1])
    world.write(KEY_COUNT, ttl_chance=0.3)
    (replica,), pending = world.clusters[0].replicas, []
    for step in range(200):
        if (action := rng.random()) < 0.3:
            world.write(20, ttl_chance=0.3, passed_ms=5)
        elif action < 0.4:
            replica.flush()
        elif action < 0.7 or not pending:
            args, expected = random_search(rng, world.visible(()))
            assert world.clusters[0].search(args) == expected
            command = search_command(1, args)
            pending.append((replica.machine.begin_long_read(command, 2), replica.machine.read([command], 2)))
        else:
            read, expected = pending.pop(rng.randrange(len(pending)))
            read.run(lambda: False)
            replica.machine.end_long_read(read)
            assert [read.reply] == expected
        if step == 150:
            replica.run([b"FLUSHALL"])
            world.documents.clear()
