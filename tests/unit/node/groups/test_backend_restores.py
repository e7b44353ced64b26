"""A backend goes back to an earlier state at a random moment, without a broken connection."""

from random import Random

import pytest
from tests.support.shared_processes import SharedProcesses
from tests.support.tracking_caches import (
    FRESH,
    KEY,
    OPTIONS,
    Cache,
    Cell,
    Line,
    MemoryLink,
    Nodes,
    WatchedEngine,
)

from comity.formats.versions import SUPPORTED
from comity.protocols.engine.contract import Rejected
from comity.simulator.runtime.external_backend import ABILITIES, ETCD, POSTGRESQL

pytestmark = pytest.mark.slow

KEYS = [KEY, "vault:stock"]
PAUSES_MS = (0, 0, 10, 300, 1100, 2500)
NOTICE_MS = 4000


class Processes(SharedProcesses):
    database = 0

    def __init__(self, kind, count, version=SUPPORTED.newest):
        super().__init__(kind, version)
        started = self.start(count)
        self.here, self.there = started[0], started[-1]

    def connect(self, process):
        return MemoryLink(process, 1)

    def run(self, milliseconds):
        super().run(milliseconds and max(milliseconds, 10))


class ForgetfulFeed(WatchedEngine):
    """Its feed continues after a restore and reports none of it, as that of a proxy may."""

    def skip_changes(self):
        self._polled = {name: set(self.rows[name].values()) for name in self._polled}


def cluster_of(kind, here):
    world = Nodes("engine", here=here)
    world.engine = world.cluster.foreign
    world.engine.abilities = ABILITIES[kind]
    return world


WORLDS = {
    "lone": lambda kind: Processes(kind, 1),
    "lone, not finalized": lambda kind: Processes(kind, 1, SUPPORTED.newest - 1),
    "pair": lambda kind: Processes(kind, 2),
    "replica": lambda kind: cluster_of(kind, 3),
    "gateway": lambda kind: cluster_of(kind, 4),
}


def dump(world):
    """Return a function that restores the present state. Only the versions of etcd go back too."""
    engine = world.engine
    rows, version = {name: dict(each) for name, each in engine.rows.items()}, engine.version

    def restore():
        engine.rows.clear()
        engine.rows.update({name: dict(each) for name, each in rows.items()})
        if not engine.abilities.collection_bytes:
            engine.version = version

    return restore


def write(random, line):
    key = random.choice([KEY, *KEYS])
    reply = line(random.choice([f"SET {key} {random.getrandbits(40)}"] * 3 + [f"DEL {key}", f"INCR {key}"]))
    assert not isinstance(reply, Exception), reply


def transact(line):
    return line("MULTI", "SET vault:order 1", "EXEC")


@pytest.mark.parametrize("shape", ["lone", "lone with a feed", "pair", "replica", "gateway"])
def test_no_cache_stays_stale_after_a_restore(shape):
    random, has_feed = Random(shape), shape.endswith("feed")
    world = WORLDS[shape.split()[0]](POSTGRESQL)
    if has_feed:
        world.here.own_engine = ForgetfulFeed(world.engine)
    lines = [Line(world, world.here), Line(world, world.there)]
    caches = [Cache(world, Cell(options, 3, "none"), random.choice(lines)) for options in OPTIONS]
    undone = 0
    for _ in range(10):
        dumps = []
        for _ in range(random.randint(1, 3)):
            dumps.append(dump(world))
            write(random, random.choice(lines))
            world.run(random.choice(PAUSES_MS))
            for cache in caches:
                cache.fill()
            world.run(random.choice(PAUSES_MS))
        before = lines[0](f"GET {KEY}")
        random.choice(dumps)()
        if has_feed:
            world.here.own_engine.skip_changes()
        if random.random() < 0.5:
            random.choice(lines)(random.choice([f"GET {KEY}", "SET vault:other 1"]))
        world.run(NOTICE_MS)
        value = lines[0](f"GET {KEY}")
        undone += value != before
        assert {cache.outcome(value) for cache in caches} == {FRESH}
    assert undone >= 3


@pytest.mark.parametrize("read_only_ms", [0, 7000])
def test_cache_notices_a_restore_while_the_backend_rejects_writes(read_only_ms):
    world = Processes(POSTGRESQL, 1)
    line = Line(world, world.here)
    cache = Cache(world, Cell("BCAST", 3, "none"), line)
    assert line(f"SET {KEY} old") == b"OK"
    world.run(NOTICE_MS)
    restore = dump(world)
    assert line(f"SET {KEY} new") == b"OK"
    cache.fill()

    def reject(*_):
        raise Rejected("cannot write in a read-only transaction")

    world.engine.write = world.engine.commit = reject
    world.run(read_only_ms)
    cache.poll()
    assert cache.copy == [b"new"]
    restore()
    world.run(NOTICE_MS)
    assert cache.outcome(b"old") == FRESH


@pytest.mark.parametrize("shape", WORLDS)
def test_watch_fails_at_once_although_the_versions_repeat(shape):
    world = WORLDS[shape](ETCD)
    writer = Line(world, world.there)
    for later_writes in range(1, 5):
        assert writer(f"SET {KEY} 1000") == b"OK"
        restore, watchers = dump(world), [Line(world, world.here) for _ in range(4)]
        for watcher in watchers:
            assert writer(f"INCR {KEY}") > 1000
            assert watcher(f"WATCH {KEY}") == b"OK"
        restore()
        for _ in range(later_writes):
            assert writer(f"DECR {KEY}") < 1000
        assert [transact(each) for each in watchers] == [None] * 4


@pytest.mark.parametrize("kind", [POSTGRESQL, ETCD])
@pytest.mark.parametrize("shape", ["lone", "pair", "replica"])
def test_watch_fails_if_its_client_has_read_a_value_that_a_restore_undoes(shape, kind):
    random, world = Random(shape + kind), WORLDS[shape](kind)
    writer, watcher, reader = (Line(world, each) for each in (world.there, world.here, world.here))
    outcomes = set()
    for _ in range(20):
        write(random, writer)
        assert watcher("WATCH " + " ".join(KEYS)) == b"OK"
        watched, restore = watcher("MGET " + " ".join(KEYS)), dump(world)
        if is_restored := random.random() < 0.7:
            write(random, writer)
        read = random.choice([watcher, reader])("MGET " + " ".join(KEYS))
        if is_restored:
            restore()
        world.run(random.choice(PAUSES_MS[:-1]))
        has_passed = transact(watcher) is not None
        outcomes.add(has_passed)
        assert not has_passed or read == watched
        assert has_passed or is_restored
    assert outcomes == {True, False}


@pytest.mark.parametrize("shape", ["lone", "replica"])
def test_restore_aborts_the_watch_of_a_key_that_it_leaves_alone(shape):
    world = WORLDS[shape](POSTGRESQL)
    watcher = Line(world, world.here)
    assert watcher(f"SET {KEY} 1") == b"OK"
    restore = dump(world)
    assert watcher(f"WATCH {KEY}") == b"OK"
    world.run(NOTICE_MS)
    restore()
    world.run(NOTICE_MS)
    assert transact(watcher) is None
    assert watcher(f"WATCH {KEY}") == b"OK"
    world.run(NOTICE_MS)
    assert transact(watcher) == [b"OK"]


def test_without_a_restore_a_cache_gets_one_invalidation_and_an_idle_process_writes_nothing():
    world = Processes(POSTGRESQL, 1)
    writer, tracker, pushes = Line(world, world.here), Line(world, world.here, 3), []
    assert tracker("CLIENT TRACKING ON BCAST") == b"OK"
    tracker.on_push = pushes.append
    assert writer(f"SET {KEY} 1", f"GET {KEY}") == b"1"
    world.run(NOTICE_MS)
    version = world.engine.version
    world.run(20_000)
    tracker.poll()
    assert (pushes, world.engine.version) == ([b"invalidate"], version)


def test_without_caches_or_watches_a_set_is_the_only_write():
    world = Processes(POSTGRESQL, 1)
    writer = Line(world, world.here)
    world.run(NOTICE_MS)
    version = world.engine.version
    assert writer(f"SET {KEY} 1") == b"OK"
    world.run(NOTICE_MS)
    assert world.engine.version == version + 1
