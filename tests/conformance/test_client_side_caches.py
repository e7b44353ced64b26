"""No option of CLIENT TRACKING leaves a cache stale where Valkey would not.

Every cell (options, protocol and redirect) meets a write in every deployment. Two cells, one with BCAST and
one without, also meet every other kind of change. The cells differ only in how an invalidation is delivered.
"""

import shutil
from contextlib import contextmanager
from functools import partial
from unittest.mock import Mock

import pytest
from tests.support.reference_server import running
from tests.support.tracking_caches import (
    BROKEN,
    CELLS,
    FRESH,
    KEY,
    REFUSED,
    STALE,
    Cache,
    Cell,
    Line,
    Nodes,
    Processes,
    Servers,
)
from tests.support.waiting import until

from comity.node.runtime.config import NodeLimits
from comity.protocols.engine.contract import EngineError, place_of
from comity.simulator.runtime.external_backend import SimulatedEngine
from comity.units import MILLISECOND_NS, SECOND_NS

pytestmark = pytest.mark.slow

LEADERLESS = ("paxos", "quorum", "gossip")
SHORT_LOG = NodeLimits(
    backlog_bytes=1, log_bytes=1 << 14, segment_bytes=1 << 12, flush_interval_ns=MILLISECOND_NS
)
DEPLOYMENTS = {
    **{mode: partial(Nodes, mode) for mode in ("raft", "chain", "primary-backup", *LEADERLESS)},
    "byzantine": partial(Nodes, "byzantine"),
    "engine": partial(Nodes, "engine"),
    "shards": partial(Nodes, "raft", shards=3),
    "gateway": partial(Nodes, "raft", shards=2, here=4),
    "gateway to engine": partial(Nodes, "engine", here=4),
    "database": partial(Nodes, "raft", database=1),
    "gateway to database": partial(Nodes, "raft", here=4, database=1),
    "short log": partial(
        Nodes, "raft OPTION keep_log_bytes 1000 OPTION max_log_bytes 1000", bounds=SHORT_LOG
    ),
    "processes": Processes,
    "processes with a feed": partial(Processes, has_feed=True),
}
PLAIN, BROADCAST = Cell("", 3, "none"), Cell("BCAST PREFIX va", 2, "itself")
DELAY_MS = 200
"""The time for an invalidation. The flush that stands in for it takes up to `FLUSH_DELAY_MS`."""
FLUSH_DELAY_MS = 1100


@pytest.fixture(scope="module")
def valkey():
    """The outcome of each cell on Valkey, for which a client of another node is one of another server."""
    if (program := shutil.which("valkey-server")) is None:
        pytest.skip("valkey-server is not installed")
    server = contextmanager(running)
    with server(program) as here, server(program) as there, Servers(here, there) as world:
        for _ in range(2 * len(CELLS)):  # Each server counts its client IDs from 1.
            Line(world, there)
        writer = Line(world, here)
        caches = [Cache(world, cell, writer) for cell in CELLS]
        closed = [each.tracker for each in caches if each.cell.target == "closed"]
        find = "CLIENT LIST ID " + " ".join(str(each.id + 1) for each in closed)
        until("the targets are closed", lambda: not writer(find))
        writer(f"SET {KEY} 1")
        writer("PING")
        for cache in caches:
            cache.fill()
        writer(f"SET {KEY} 2")
        writer("PING")  # Valkey sends invalidations before it reads more commands.
        outcomes = {cache.cell: cache.outcome(b"2") for cache in caches}
    assert set(outcomes.values()) == {FRESH, STALE, REFUSED, BROKEN}
    return outcomes


class Trial:
    """Caches in one deployment. Writes, and the reads of BCAST clients, go to another node or process."""

    def __init__(self, name, cells):
        self.name, self.world = name, DEPLOYMENTS[name]()
        self.delay_ms = FLUSH_DELAY_MS if name in LEADERLESS else DELAY_MS
        self.other = Line(self.world, self.world.there)
        self.caches = [Cache(self.world, cell, self.other) for cell in cells]

    def write(self, command, line=None):
        reply = (line or self.other)(command.format(KEY))
        assert not isinstance(reply, Exception), reply

    def fill(self, command="SET {} old"):
        self.write(command)
        self.world.run(self.delay_ms)
        self.fill_caches()

    def fill_caches(self):
        for cache in self.caches:
            cache.fill()

    def outcomes(self, value, delay_ms=0):
        self.world.run(delay_ms + self.delay_ms)
        return {cache.cell: cache.outcome(value) for cache in self.caches}

    def expect(self, value, delay_ms=0):
        assert set(self.outcomes(value, delay_ms).values()) == {FRESH}


@pytest.mark.parametrize(
    "name", [each for each in DEPLOYMENTS if each != "short log" and "database" not in each]
)
def test_every_cell_does_as_well_as_on_valkey(name, valkey):
    trial, expected = Trial(name, CELLS), dict(valkey)
    if name in LEADERLESS:
        expected |= {cell: REFUSED for cell in CELLS if cell.options.endswith("PREFIX vault:")}
    trial.fill()
    trial.write("SET {} new")
    found = trial.outcomes(b"new")
    assert {cell: each for cell, each in found.items() if each != expected[cell]} == {}


def write_there(trial):
    trial.fill()
    trial.write("SET {} new")
    trial.expect(b"new")


def write_here(trial):
    trial.fill()
    trial.write("SET {} new", Line(trial.world, trial.world.here))
    trial.expect(b"new")


def delete(trial):
    trial.fill()
    trial.write("DEL {}")
    trial.expect(None)


def script(trial):
    trial.fill()
    trial.write("EVAL redis.call('SET',KEYS[1],'new') 1 {}")
    trial.expect(b"new")


def expiry(trial):
    trial.fill(f"SET {{}} old PX {trial.delay_ms + 300}")
    trial.expect(None, 400)


def flush(trial):
    trial.fill()
    trial.write("FLUSHDB")
    trial.expect(None)


def swap(trial):
    trial.fill()
    trial.write("SWAPDB 1 2")
    trial.expect(None)


def eviction(trial):
    trial.fill()
    trial.write("CONFIG SET vault:maxmemory 1 vault:maxmemory-policy allkeys-random")
    trial.expect(None, 1000)
    assert trial.other(f"GET {KEY}") is None
    trial.write("CONFIG SET vault:maxmemory 0")


def idleness(trial):
    """Flushes stand in for invalidations only while those are missing."""
    trial.world.run(3000)
    trial.fill()
    trial.expect(b"old", 2500)
    assert trial.caches[-1].copy == [b"old"]


def isolation(trial):
    """The cache's node misses a write, and returns just after the cache has been flushed and filled."""
    trial.fill()
    cache = trial.caches[-1]
    trial.world.isolate()
    trial.world.run(1500)  # The others may need a new leader.
    trial.write("SET {} new")
    trial.expect(b"new", 3000)
    cache.fill()
    for _ in range(400):
        trial.world.run(10)
        if cache.outcome(b"") == FRESH:
            break
    cache.fill()
    trial.write("SET {} newer")
    trial.world.run(50)
    trial.world.rejoin()
    trial.expect(b"newer", 2500)


def snapshot(trial):
    """The cache's node skips a write, because the others have compacted their logs."""
    trial.fill()
    trial.world.isolate()
    trial.world.run(1500)
    trial.caches[-1].fill()
    trial.write("SET {} new")
    for _ in range(40):
        trial.write("SET vault:filler " + "v" * 1000)
    trial.world.rejoin()
    trial.expect(b"new", 2500)
    assert trial.world.cluster.hosts[trial.world.here].router.tables[0].owners[b"vault"].unobserved_through


def migrations(trial):
    for words in ("SHARDS 2", "REPLICATION engine URL simulated://engine", "REPLICATION quorum"):
        trial.fill()
        trial.world.change("ALTER", words)
        if "REPLICATION" in words:  # These modes reject some of the other reads.
            del trial.caches[:-2]
        trial.delay_ms = FLUSH_DELAY_MS if "quorum" in words else DELAY_MS
        write_there(trial)


def new_process(trial):
    """A process writes as soon as it has started, and leaves before the key expires."""
    trial.fill()
    (process,) = trial.world.start()
    line = Line(trial.world, process)
    trial.write("SET {} new PX 1500", line)
    trial.expect(b"new")
    assert line(f"GET {KEY}") == b"new"
    trial.caches[-1].copy = [b"new"]
    trial.world.stop(process)
    trial.expect(None, 1500)


def killed_writer(trial):
    """A process dies between a commit and its report."""
    (process,) = trial.world.start()
    trial.world.run(1500)
    trial.fill()
    trial.write("SET {} new", Line(trial.world, process))
    trial.world.running.remove(process)
    trial.expect(b"new", 6000)


def reads_of(name):
    """Other ways to read the key. The key `other` is in the keyspace `default`, which every node has."""
    if name in LEADERLESS:
        return []
    reads = ["MGET vault:a {} vault:b", "MULTI;GET {};EXEC", "EVAL return(redis.call('GET',KEYS[1])) 1 {}"]
    if name != "byzantine" and "engine" not in name:
        reads += [
            "MGET other {}",
            "MGET {} other",
            "MULTI;GET {};GET other;EXEC",
            "MULTI;GET other;GET {};EXEC",
        ]
    return reads


def lost_report(trial):
    trial.fill()
    trial.world.isolate()
    trial.write("SET {} new")
    trial.world.rejoin()
    trial.expect(b"new", 1000)


def changes_of(name):
    changes = [write_there, write_here, delete, expiry]
    if name not in LEADERLESS:
        changes += [script, idleness]
    if name.startswith("processes"):
        return [*changes, flush, isolation, new_process, killed_writer]
    if name == "short log":
        return [snapshot]
    if name.endswith("database"):
        return [flush, swap]
    if name in ("raft", "chain", "primary-backup", "shards", "gateway"):
        changes.append(eviction)
    if "engine" in name:
        changes.append(lost_report)
    if name in ("raft", "gateway", "engine", "gateway to engine"):
        changes.append(isolation)
    return [*changes, migrations] if name in ("raft", "gateway") else changes


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_every_change_reaches_the_caches(name):
    trial = Trial(name, [PLAIN, BROADCAST])
    for read in reads_of(name):
        trial.caches.insert(0, Cache(trial.world, PLAIN, None, read))
    for change in changes_of(name):
        change(trial)


@pytest.mark.parametrize("name", ["processes", "engine", "gateway to engine"])
def test_key_whose_ttl_is_older_than_the_cache_is_invalidated_when_it_expires(name):
    trial = Trial(name, [])
    trial.write("SET {} old PX 3000")
    trial.caches.append(Cache(trial.world, BROADCAST, trial.other))
    trial.fill("PING")
    trial.world.run(2000)
    trial.fill("PING")
    assert trial.caches[0].copy == [b"old"]
    trial.expect(None, 600)


def hold_commit(trial, monkeypatch):
    """Write the key, and break the connection before the commit arrives. Return a function that lands it."""
    commit, held = SimulatedEngine.commit, []

    def hold(engine, space, changes):
        if held or place_of(KEY.encode()) not in [row.place for row in changes.rows]:
            return commit(engine, space, changes)
        held.append(partial(commit, engine, space, changes))
        raise EngineError("the connection broke")

    monkeypatch.setattr(SimulatedEngine, "commit", hold)
    assert "INDETERMINATE" in str(trial.other(f"SET {KEY} new"))
    return held[0]


@pytest.mark.parametrize("name", ["processes", "engine", "gateway to engine"])
@pytest.mark.parametrize("is_cache_older", [True, False])
def test_commit_that_lands_after_its_unknown_outcome_is_reported(name, is_cache_older, monkeypatch):
    trial = Trial(name, [BROADCAST] if is_cache_older else [])
    trial.fill()
    land = hold_commit(trial, monkeypatch)
    trial.caches.append(Cache(trial.world, BROADCAST, trial.other))
    trial.world.run(3000)
    trial.fill_caches()
    assert [cache.copy for cache in trial.caches] == [[b"old"]] * len(trial.caches)
    assert not land()
    trial.expect(b"new", FLUSH_DELAY_MS)


@pytest.mark.parametrize("limit_bytes", [0, 1000])
def test_commit_is_in_doubt_until_writes_have_worked_for_a_while(limit_bytes, monkeypatch):
    monkeypatch.setattr("comity.node.groups.external.doubtful_writes.DOUBT_NS", 2 * SECOND_NS)
    monkeypatch.setattr("comity.node.groups.external.doubtful_writes.MAX_DOUBT_BYTES", limit_bytes)
    trial = Trial("engine", [BROADCAST])
    trial.fill()
    land = hold_commit(trial, monkeypatch)
    with monkeypatch.context() as outage:
        outage.setattr(SimulatedEngine, "write", Mock(side_effect=EngineError("no standby answers")))
        trial.world.run(4000)
        trial.fill_caches()
        assert not land()
        trial.expect(b"new", FLUSH_DELAY_MS)
    trial.world.run(2000)
    idleness(trial)


@pytest.mark.parametrize("end", ["stopped", "killed"])
def test_commit_that_lands_after_its_process_has_ended_leaves_no_cache_stale(end, monkeypatch):
    trial = Trial("processes", [BROADCAST])
    world = trial.world
    trial.fill()
    land = hold_commit(trial, monkeypatch)
    (world.stop if end == "stopped" else world.running.remove)(world.there)
    trial.caches[0].reader = Line(world, world.here)
    world.run(7000)
    trial.fill_caches()
    assert not land()
    trial.expect(b"new", FLUSH_DELAY_MS)


@pytest.mark.parametrize("name", ["processes", "engine", "gateway to engine"])
def test_writer_that_is_cut_off_for_good_after_its_commit_leaves_no_cache_stale(name):
    """To the others, this is a kill between the commit and its report."""
    trial = Trial(name, [BROADCAST])
    trial.world.run(3000)
    trial.fill()
    trial.world.silence_writer(partial(trial.write, "SET {} new"))
    assert trial.outcomes(b"new") == {BROADCAST: STALE}
    trial.expect(b"new", 6000)


def test_process_that_reports_nothing_leaves_no_cache_stale():
    """A process of 0.6 ignores the prefixes of the others."""
    trial = Trial("processes", [])
    trial.world.there.host.pubsub.shared.broadcasts.on_batch = lambda *_: None
    trial.caches.append(Cache(trial.world, BROADCAST, trial.other))
    trial.delay_ms = FLUSH_DELAY_MS
    write_there(trial)


def test_write_before_a_new_prefix_is_known_leaves_no_cache_stale():
    trial = Trial("processes", [BROADCAST])
    trial.caches[0].fill()
    trial.write("SET {} new")
    trial.expect(b"new", 300)


@pytest.mark.parametrize(
    ("limit", "name"),
    [
        ("comity.node.groups.external.change_reports.MAX_EXPIRY_BYTES", "engine"),
        ("comity.node.groups.external.change_reports.MAX_EXPIRY_BYTES", "processes"),
        ("comity.node.commands.shared_tracking.MAX_UNSENT_BYTES", "processes"),
    ],
)
def test_reports_beyond_a_limit_become_a_flush(limit, name, monkeypatch):
    monkeypatch.setattr(limit, 0)
    trial = Trial(name, [BROADCAST])
    trial.world.run(500)
    trial.fill("SET {} old PX 600")
    trial.write("SET vault:other 1 EX 100")
    trial.expect(None, 400)


def test_leaderless_keyspace_flushes_only_the_caches_that_can_have_its_keys():
    trial = Trial("quorum", [Cell("BCAST PREFIX other:", 3, "none"), BROADCAST])
    trial.fill()
    trial.world.run(2 * FLUSH_DELAY_MS)
    for cache in trial.caches:
        cache.poll()
    assert [cache.copy for cache in trial.caches] == [[b"old"], []]
