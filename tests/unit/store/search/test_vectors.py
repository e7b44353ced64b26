"""Vector search gives the results of plain Python, whatever its cache holds."""

import gc
import math
import random
import struct
import subprocess
import sys
import threading
import tracemalloc
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import reduce
from operator import add, mul

import pytest
from tests.support.alone import alone
from tests.support.search_shards import Shards, search_words
from tests.support.state_machines import Log, Replica

from comity.store.execution import ReadAbandoned
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.search import distances, vector_matrix, vectors
from comity.store.search.activation import configure_command
from comity.store.search.query import Near, Nearest
from comity.store.state import vector_cache
from comity.store.state.context import CommandContext
from comity.store.state.index_definition import Definition, Field, VectorSpace
from comity.store.state.view import KeysView

Vector = tuple[float, ...]
METRICS = ("L2", "IP", "COSINE")
SPACES = [VectorSpace("FLAT", element, 5, metric) for element in ("FLOAT32", "FLOAT64") for metric in METRICS]
PLAIN = SPACES[0]
ODD_NUMBERS = (0.0, -0.0, math.nan, math.inf, -math.inf, 1e-42, 1e-20, 3e19, 3e38)
ROW_BYTES = 310
"""Roughly what a cached vector of `SPACES` costs."""


def rounded(space: VectorSpace, number: float) -> float:
    if space.element == "FLOAT64":
        return number
    try:
        return struct.unpack("<f", struct.pack("<f", number))[0]
    except OverflowError:
        return math.copysign(math.inf, number)


def packed(space: VectorSpace, vector: Vector) -> bytes:
    return struct.pack(f"<{len(vector)}{'f' if space.element == 'FLOAT32' else 'd'}", *vector)


def product(left: Vector, right: Vector) -> float:
    return reduce(add, map(mul, left, right))


def distance(space: VectorSpace, stored: Vector, query: Vector) -> float:
    if space.metric == "L2":
        difference = tuple(a - b for a, b in zip(stored, query, strict=True))
        result = product(difference, difference)
    elif space.metric == "IP":
        result = 1 - product(stored, query)
    elif (lengths := math.sqrt(product(stored, stored) * product(query, query))) == 0:
        result = 1.0
    else:
        result = min(max(1 - product(stored, query) / lengths, 0.0), 2.0)
    return math.inf if math.isnan(result) else rounded(space, result)


def random_vector(space: VectorSpace, rng: random.Random) -> Vector:
    """Return an ordinary vector, one of many that tie or nearly tie, or one with odd elements."""
    nudge = 2**-10 if space.element == "FLOAT32" else 2**-39
    element = rng.choice(
        [
            *[lambda: rng.gauss(0, 1)] * 3,
            *[lambda: 1000 + nudge * rng.randrange(8)] * 3,
            lambda: float(rng.randrange(2)),
            lambda: rng.gauss(0, 1e-5),
            lambda: rng.choice(ODD_NUMBERS) if rng.random() < 0.3 else 0.0,
        ]
    )
    return tuple(rounded(space, element()) for _ in range(space.dimensions))


class Shard:
    """A replica with an index of each of `prefixes`, and the vectors that it should hold."""

    def __init__(self, space: VectorSpace, cache_bytes: int = 1 << 30, prefixes: bytes = b"k") -> None:
        self.space = space
        limits = StoreLimits(vector_cache_bytes=cache_bytes, replicated=ReplicatedLimits(node_entries=16))
        self.replica = Replica(Log(), limits=limits)
        self.expected: dict[bytes, Vector] = {}
        fields = (Field(b"v", b"v", "VECTOR", vectors=space),)
        indexes = [Definition(each, bytes([each]), "HASH", (bytes([each]),), fields) for each in prefixes]
        self.replica.run(configure_command(1, indexes))

    @property
    def cache(self) -> vector_cache.VectorCache:
        return self.replica.machine.context.vector_cache

    def write(self, changes: dict[bytes, Vector | None]) -> None:
        commands = []
        for key, vector in changes.items():
            if vector is None:
                self.expected.pop(key, None)
                commands.append([b"DEL", key])
            else:
                self.expected[key] = vector
                commands.append([b"HSET", key, b"v", packed(self.space, vector)])
        self.replica.run(*commands)
        while self.replica.machine.indexes_lag:
            self.replica.run()

    def fill(self, numbers: range, prefix: bytes = b"k") -> None:
        rng = random.Random(len(self.replica.log.entries))
        size = self.space.dimensions
        self.write({b"%b%d" % (prefix, n): tuple(rng.randrange(999) for _ in range(size)) for n in numbers})

    def view(self) -> KeysView:
        return KeysView(self.replica.machine.context, None)

    def misses(self, prefix: bytes = b"k", allowed: Collection[bytes] | None = None) -> int:
        """Check a search on a new view, and return the number of vectors that it did not find cached."""
        before, query = self.cache.missed_vectors, (500.0,) * self.space.dimensions
        with closing(self.view()) as view:
            found = nearest(view, self.space, query, 3, allowed, prefix=prefix)
        held = {key: vector for key, vector in self.expected.items() if key.startswith(prefix)}
        assert found == ranking(self.space, held, query, allowed)[:3]
        assert self.cache.used_bytes <= self.cache.max_bytes
        return self.cache.missed_vectors - before


def ranking(
    space: VectorSpace, held: dict[bytes, Vector], query: Vector, allowed: Collection[bytes] | None = None
) -> list[tuple[float, bytes]]:
    keys = held if allowed is None else [key for key in allowed if key in held]
    return sorted((distance(space, held[key], query), key) for key in keys)


def nearest(
    ctx: CommandContext,
    space: VectorSpace,
    query: Vector,
    count: int,
    allowed: Collection[bytes] | None = None,
    is_excluded: Callable[[bytes], bool] | None = None,
    prefix: bytes = b"k",
) -> list[tuple[float, bytes]]:
    wanted = Nearest(0, packed(space, query), count, b"")
    return vectors.nearest(ctx, ctx.search_indexes[prefix[0]], wanted, allowed, is_excluded)


def check_search(
    ctx: CommandContext, space: VectorSpace, held: dict[bytes, Vector], rng: random.Random
) -> None:
    query = random_vector(space, rng)
    allowed = rng.choice(
        [None, None, *[{b"k%d" % n for n in rng.sample(range(150), k)} for k in (5, 20, 90)]]
    )
    ranked = ranking(space, held, query, allowed)
    if ranked and rng.random() < 0.3:
        radius = rng.choice(ranked)[0]
        near = Near(0, packed(space, query), radius)
        found = vectors.within(ctx, ctx.search_indexes[ord("k")], near, allowed)
        assert found == {key: each for each, key in ranked if each <= radius}
        return
    count, excluded = rng.choice([0, 1, 3, 10, 500]), {key for _, key in ranked[: rng.choice([0, 0, 2, 40])]}
    expected = [pair for pair in ranked if pair[1] not in excluded][:count]
    assert nearest(ctx, space, query, count, allowed, excluded.__contains__) == expected


def random_changes(space: VectorSpace, rng: random.Random, count: int) -> dict[bytes, Vector | None]:
    kept = rng.choice([0.1, 0.9, 0.9, 1])
    return {
        b"k%d" % rng.randrange(150): random_vector(space, rng) if rng.random() < kept else None
        for _ in range(count)
    }


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vectors, "MAX_INLINE_VECTORS", 2)
    monkeypatch.setattr(distances, "MAX_BLOCK_ROWS", 16)
    monkeypatch.setattr(vector_matrix, "TOLERATED_ROWS", 8)
    for module in (vector_cache, vector_matrix):
        monkeypatch.setattr(module, "MIN_JOURNAL_BYTES", 2000)


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1", "2", "3", "4", "5")
@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize(
    "seed", [0, 1, *[pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 36)]]
)
def test_views_see_their_own_vectors_among_writes_flushes_and_snapshots(seed: int) -> None:
    rng, space = random.Random(seed), SPACES[seed % 6]
    shard = Shard(space, rng.choice([1 << 30, 1 << 30, 90 * ROW_BYTES, 30 * ROW_BYTES, 0]))
    views: list[tuple[KeysView, dict[bytes, Vector]]] = []
    shard.write(random_changes(space, rng, 200))
    for _ in range(200):
        draw = rng.random()
        if draw < 0.25:
            shard.write(random_changes(space, rng, rng.choice([1, 1, 5, 20, 100])))
        elif draw < 0.45:
            views.append((shard.view(), dict(shard.expected)))
            if len(views) > 4:
                views.pop(rng.randrange(4))[0].close()
        elif draw < 0.5:
            shard.replica.flush()
        elif draw < 0.505:
            shard.replica.run([b"FLUSHALL"])
            shard.expected.clear()
        elif draw < 0.52:
            lagging, shard.replica = shard.replica, Replica(shard.replica.log, limits=shard.replica.limits)
            shard.replica.catch_up()
            shard.write(random_changes(space, rng, 30))
            shard.replica.flush()
            lagging.copy_from(shard.replica)
            shard.replica = lagging
        else:
            ctx, held = rng.choice([*views, (shard.replica.machine.context, shard.expected)])
            check_search(ctx, space, held, rng)
            assert shard.cache.used_bytes <= shard.cache.max_bytes


@pytest.mark.slow
@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("seed", [0, *[pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2)]])
def test_search_withstands_other_searches_and_cancellation_between_its_steps(seed: int) -> None:
    rng = random.Random(seed)
    shard = Shard(PLAIN, (1 << 30, 1 << 30, 70 * ROW_BYTES)[seed])
    views: list[tuple[KeysView, dict[bytes, Vector]]] = []
    depth = 0

    class Lock:
        def __enter__(self) -> None:
            if depth == 1 and rng.random() < 0.3:
                search()
            if rng.random() < 0.1:
                raise ReadAbandoned

        def __exit__(self, *_: object) -> None:
            pass

    def search() -> None:
        nonlocal depth
        depth += 1
        ctx, held = rng.choice(views[-3:])
        with suppress(ReadAbandoned):
            check_search(ctx, PLAIN, held, rng)
        depth -= 1

    shard.cache.allow_threads(Lock())
    for _ in range(60):
        shard.write(random_changes(PLAIN, rng, rng.choice([3, 10, 10, 150])))
        views.append((shard.view(), dict(shard.expected)))
        search()


@pytest.mark.slow
@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("writes", [200, pytest.param(600, marks=pytest.mark.soak)])
def test_threads_see_their_own_vectors_while_the_loop_writes(writes: int) -> None:
    rng, shard = random.Random(0), Shard(PLAIN)
    shard.cache.allow_threads(threading.Lock())
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        with ThreadPoolExecutor(2) as pool:
            running = []
            for number in range(writes):
                shard.write(random_changes(PLAIN, rng, rng.choice([1, 5, 40])))
                view, held = shard.view(), dict(shard.expected)
                running.append((view, pool.submit(check_search, view, PLAIN, held, random.Random(number))))
                if number % 7 == 0:
                    shard.replica.flush()
                while len(running) > (3 if number < writes - 1 else 0):
                    view, search = running.pop(0)
                    search.result()
                    view.close()
    finally:
        sys.setswitchinterval(interval_s)


@pytest.mark.parametrize(
    ("metric", "expected"),
    [
        ("L2", {b"k same": 0, b"k zero": 25, b"k across": 50, b"k opposite": 100}),
        ("IP", {b"k same": -24, b"k across": 1, b"k zero": 1, b"k opposite": 26}),
        ("COSINE", {b"k same": 0, b"k across": 1, b"k zero": 1, b"k opposite": 2}),
    ],
)
def test_distances_are_those_of_redis_and_undefined_ones_come_last(
    metric: str, expected: dict[bytes, float]
) -> None:
    shard = Shard(VectorSpace("FLAT", "FLOAT32", 2, metric))
    shard.write({b"k same": (3, 4), b"k zero": (0, 0), b"k across": (-4, 3), b"k opposite": (-3, -4)})
    shard.write({b"k NaN": (math.nan, 1)})
    found = nearest(shard.replica.machine.context, shard.space, (3, 4), 9)
    assert found == [*[(each, key) for key, each in expected.items()], (math.inf, b"k NaN")]


def test_cosine_of_doubles_ignores_their_scale() -> None:
    shard = Shard(VectorSpace("FLAT", "FLOAT64", 2, "COSINE"))
    shard.write({b"k huge": (-1e300, 0), b"k tiny": (1e-300, 0)})
    found = nearest(shard.replica.machine.context, shard.space, (1e200, 0), 2)
    assert found == [(0, b"k tiny"), (2, b"k huge")]


def test_search_after_writes_reads_only_the_written_vectors() -> None:
    shard = Shard(PLAIN)
    shard.fill(range(400))
    assert (shard.misses(), shard.misses()) == (400, 0)
    used_bytes = shard.cache.used_bytes
    shard.fill(range(5))
    shard.replica.flush()
    assert (shard.misses(), shard.cache.used_bytes) == (5, used_bytes)
    shard.fill(range(400, 407))
    shard.write({b"k1": None})
    assert (shard.misses(), shard.misses()) == (7, 0)


@pytest.mark.usefixtures("small_steps")
def test_selective_searches_fill_the_cache_a_little_at_a_time() -> None:
    shard, allowed = Shard(PLAIN), {b"k1", b"k50", b"k99", b"absent"}
    shard.fill(range(100))
    misses = [shard.misses(allowed=allowed) for _ in range(100 // distances.block_rows(PLAIN) + 2)]
    assert (misses[0], misses[-1], shard.misses()) == (3, 0, 0)
    assert misses[2] > 0


@pytest.mark.usefixtures("small_steps")
def test_indexes_that_do_not_fit_together_keep_their_parts_until_one_is_idle() -> None:
    shard = Shard(PLAIN, 150 * ROW_BYTES, b"ab")
    shard.fill(range(100), b"a")
    shard.fill(range(100), b"b")
    rounds = [(shard.misses(b"a"), shard.misses(b"b")) for _ in range(3)]
    assert rounds[1] == rounds[2]
    assert rounds[2][0] == 0
    assert 0 < rounds[2][1] < 60
    assert (shard.misses(b"b"), shard.misses(b"b"), shard.misses(b"a")) == (rounds[2][1], 0, 100)


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("cause", ["drop", "flush", "churn", "deletions"])
def test_memory_of_a_useless_matrix_is_released(cause: str) -> None:
    shard = Shard(PLAIN)
    shard.fill(range(100))
    shard.misses()
    used_bytes = shard.cache.used_bytes
    if cause == "drop":
        shard.replica.run(configure_command(2, []))
    elif cause == "flush":
        shard.replica.run([b"FLUSHALL"])
    elif cause == "churn":
        shard.fill(range(100, 300))
    else:
        shard.write({b"k%d" % n: None for n in range(90)})
        shard.misses(), shard.misses()
    assert shard.cache.used_bytes <= used_bytes // 9


def test_cached_matrix_follows_deferred_indexing(monkeypatch: pytest.MonkeyPatch) -> None:
    shard = Shard(VectorSpace("FLAT", "FLOAT32", 2, "L2"))
    shard.fill(range(100))
    shard.misses()
    monkeypatch.setattr("comity.store.machine.indexer.INLINE_VISITS", 0)
    shard.write({b"k1": (0.0, 0.0), b"k2": (500.0, 500.0), b"k3": (500.0, 501.0), b"k200": (501.0, 501.0)})
    assert shard.misses() < 100


@pytest.mark.slow
@alone
def test_counted_bytes_cover_the_allocated_memory() -> None:
    shard = Shard(VectorSpace("FLAT", "FLOAT32", 16, "L2"), 2 << 20)
    shard.fill(range(8000))
    shard.replica.flush()
    shard.replica.sync()
    shard.replica.crash()  # The matrix shares no key with a cached node.
    tracemalloc.start()
    try:
        shard.misses()
        gc.collect()
        allocated_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert shard.cache.max_bytes / 2 < allocated_bytes < shard.cache.used_bytes


def test_first_and_large_searches_leave_the_event_loop() -> None:
    def abandon(upcoming_elements: int) -> None:
        if upcoming_elements:
            raise ReadAbandoned

    shard, query = Shard(PLAIN), (0.0,) * 5
    shard.fill(range(vectors.MAX_INLINE_VECTORS + 1))
    context = shard.replica.machine.context
    context.rows.on_progress = abandon
    with pytest.raises(ReadAbandoned):
        nearest(context, PLAIN, query, 1, {b"k1"})
    shard.misses()
    assert nearest(context, PLAIN, query, 1, {b"k1"})
    with pytest.raises(ReadAbandoned):
        nearest(context, PLAIN, query, 1)


@pytest.mark.slow
def test_node_does_not_import_numpy_at_startup() -> None:
    code = "import sys, comity.server.node, comity.store.search.vectors; sys.exit('numpy' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize(
    ("element", "one", "nearest_to_a_third"),
    [("FLOAT16", b"\0\x3c", 1365 / 4096), ("BFLOAT16", b"\x80\x3f", 171 / 512)],
)
def test_elements_of_16_bits_are_rounded_but_their_distances_are_not(element, one, nearest_to_a_third):
    shards = Shards(f"ON JSON SCHEMA $ AS v VECTOR FLAT 6 TYPE {element} DIM 1 DISTANCE_METRIC L2")
    shards.write([[b"JSON.SET", b"k%r" % each, b"$", b"[%r]" % each] for each in (1 / 3, 1024, 1e39)])
    reply = shards.search(search_words("*=>[KNN 3 @v $q AS d]", "SORTBY d RETURN 1 d PARAMS 2 q", one))
    assert [float(each[1]) for each in reply[2::2]] == pytest.approx([(1 - nearest_to_a_third) ** 2, 1023**2])
