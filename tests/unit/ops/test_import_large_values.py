"""The work of copying a large collection, counted instead of timed."""

from contextlib import closing

import pytest

from comity.ops.follow import sender
from comity.ops.follow.source import Stored
from comity.ops.importer import hash_order
from comity.ops.importer.aof import scratch
from comity.ops.importer.rdb_values import file_of_pieces, write_entries
from comity.store.limits import StoreLimits
from comity.store.rdb.writing import length, string

FAR_MS = 4_000_000_000_000


@pytest.fixture
def store(tmp_path):
    with closing(scratch.ScratchStore(str(tmp_path))) as made:
        yield made


def expiry_of(number):
    return FAR_MS + number % 7 if number % 3 else -1


def load(store, kind, count):
    """Load a collection from an RDB file, whose order is random to comity."""
    rdb_type, tail = {
        "set": (2, lambda n: b""),
        "hash": (4, lambda n: string(b"v%d" % n)),
        "expiring": (22, lambda n: string(b"v%d" % n) + expiry_of(n).to_bytes(8, "little", signed=True)),
    }[kind]
    items = (string(b"field:%08d" % number) + tail(number) for number in range(count))
    pieces = [bytes([rdb_type]), string(b"k"), length(count), *items]
    write_entries(file_of_pieces(0, pieces), store, scratch.REPLAY_CLOCK_MS)
    return store.database(0)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["set", "hash"])
def test_value_that_exceeds_the_cache_is_loaded_without_a_read_for_each_element(store, monkeypatch, kind):
    monkeypatch.setattr(scratch, "CACHE_BYTES", 1 << 16)
    monkeypatch.setattr(scratch, "BYTES_PER_ENTRY", 1)
    monkeypatch.setattr(scratch, "_LIMITS", StoreLimits(cache_bytes=1 << 16))
    database = load(store, kind, 12_000)
    assert database.machine.context.rows.misses < 100
    assert database.query(b"SCARD" if kind == "set" else b"HLEN", b"k") == 12_000


def test_sorting_in_windows_keeps_each_value_and_expiry_time(store, monkeypatch):
    monkeypatch.setattr(hash_order, "MIN_ELEMENTS", 1)
    monkeypatch.setattr(hash_order, "WINDOW_ELEMENTS", 1)
    database, numbers = load(store, "expiring", 1500), range(1500)
    fields = [b"field:%08d" % number for number in numbers]
    assert database.query(b"HMGET", b"k", *fields) == [b"v%d" % number for number in numbers]
    assert database.query(b"HPEXPIRETIME", b"k", b"FIELDS", b"1500", *fields) == [*map(expiry_of, numbers)]


@pytest.mark.parametrize(
    "words", [[b"HSET", b"f", b"v"], [b"RPUSH", b"b", b"a"], [b"SADD", b"m"], [b"ZADD", b"0.1", b"m"]]
)
def test_collection_is_sent_without_being_encoded_and_decoded(store, monkeypatch, words):
    database, command = store.database(0), [words[0], b"k", *words[1:]]
    database.execute(command)
    monkeypatch.delattr(sender, "key_pieces")
    stored = Stored(database.machine.context, database.cell(b"k"))
    assert [list(each) for each in sender._commands(b"k", stored)] == [command]
