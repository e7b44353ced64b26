"""Commands, eviction and index builds on a real RocksDB, after keys were deleted in the order of a scan."""

from types import SimpleNamespace

import pytest
from tests.support.replies import parse_reply
from tests.support.state_machines import Log, Replica
from xxhash import xxh3_64_digest

from comity.node.groups.log.victims import Victims
from comity.store.engines.rocksdb import RocksEngine
from comity.store.old_formats import WITH_INDEXING_WINDOWS
from comity.store.search.activation import configure_command
from comity.store.state.index_definition import Definition, Field

KEYS = sorted([b"key%d" % number for number in range(20_000)], key=xxh3_64_digest)


@pytest.fixture
def aged(tmp_path):
    """Return a function that makes a replica from which all but the last `kept` keys were deleted."""
    engine = RocksEngine(str(tmp_path))

    def make(kept, **log_options):
        replica = Replica(Log(**log_options), engine)
        replica.run([b"MSET", *[word for key in KEYS for word in (key, b"v")]])
        replica.flush()
        replica.run([b"DEL", *KEYS[: len(KEYS) - kept]])
        replica.flush()
        return replica

    yield make
    engine.close()


def read(replica, *args):
    return parse_reply(replica.machine.read([list(args)], 2)[0])


def read_on_view(replica, *args):
    long_read = replica.machine.begin_long_read(list(args), 2)
    long_read.run(lambda: False)
    replica.machine.end_long_read(long_read)
    return parse_reply(long_read.reply)


@pytest.mark.parametrize("run", [read, read_on_view])
def test_scan_pauses_among_deleted_keys_and_finds_all_others(aged, run):
    replica = aged(kept=200)
    cursor, found = run(replica, b"SCAN", b"0", b"COUNT", b"10")
    assert cursor != b"0"
    assert found == []
    while cursor != b"0":
        cursor, page = run(replica, b"SCAN", cursor, b"COUNT", b"10")
        found += page
    assert found == KEYS[-200:]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("run", [read, read_on_view])
@pytest.mark.parametrize("kept", [0, 1, 128])
def test_a_small_database_among_deleted_keys_is_listed_at_once(aged, kept, run):
    replica, live = aged(kept), KEYS[len(KEYS) - kept :]
    assert run(replica, b"SCAN", b"0") == [b"0", live]
    assert run(replica, b"KEYS", b"key*") == live
    assert {run(replica, b"RANDOMKEY") for _ in range(3)} <= set(live or [None])


def test_a_logged_scan_does_not_depend_on_the_deleted_records_of_a_replica(aged):
    replica = aged(kept=200)
    replies = replica.run([b"SCAN", b"0", b"COUNT", b"10"], [b"RANDOMKEY"])
    assert parse_reply(replies[0])[1] == KEYS[-200:-190]
    assert Replica(replica.log).catch_up()[-1][0].replies == replies


def test_eviction_leaves_a_range_of_deleted_keys_without_crossing_it(aged):
    context = SimpleNamespace(disk_speed=SimpleNamespace(clock_ns=int), has_slow_disk=False)
    victims = Victims(SimpleNamespace(context=context, machine=aged(kept=2000).machine))
    victims.sample("allkeys-random", 1)
    assert victims.is_among_deleted
    assert not victims
    for _ in range(10):
        victims.sample("allkeys-random", 1)
    assert victims
    assert set(victims.versions) <= set(KEYS[-2000:])


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kept", [10, 10_000])
@pytest.mark.parametrize("version", [WITH_INDEXING_WINDOWS - 1, WITH_INDEXING_WINDOWS])
def test_an_index_build_stops_among_deleted_keys_at_the_same_place_on_all_replicas(aged, version, kept):
    replica = aged(kept, format=version)
    replica.run([b"HSET", b"", b"a", b"x"], [b"HSET", b"line\nbreak", b"a", b"x"])
    definition = Definition(1, b"index", "HASH", (b"",), (Field(b"a", b"a", "TAG", b","),))
    replica.run(configure_command(1, [definition]))
    index, other = replica.machine.context.search_indexes[1], Replica(replica.log)
    other.catch_up()
    assert other.machine.context.search_indexes[1].next_position == index.next_position
    has_crossed = index.is_complete or index.next_position > int.from_bytes(xxh3_64_digest(KEYS[-kept]))
    assert has_crossed == (version < WITH_INDEXING_WINDOWS)
    while not index.is_complete:
        replica.run()
    assert len(index.documents) == 2
