"""Walks over a real RocksDB in which deleted keys lie side by side."""

import random

import pytest
from xxhash import xxh3_64_digest

from comity.security.ciphers import Cipher
from comity.store.compat.cursors import bucket_start
from comity.store.engines import MAX_SKIPPED_RECORDS, layout
from comity.store.engines.encrypted import EncryptedEngine
from comity.store.engines.layout import ABSENT
from comity.store.engines.rocksdb import RocksEngine
from comity.store.engines.steps import scan_in_steps
from comity.store.state.name_filter import NameFilter
from comity.store.state.write_back_cache import STOPPED, WriteBackCache
from comity.store.values.records import encode_cell

PREFIX = bytes(layout.PREFIX_BYTES)
PLACES = sorted(xxh3_64_digest(key) + key for key in (b"key%d" % number for number in range(8000)))


@pytest.fixture
def engine(tmp_path):
    engine = RocksEngine(str(tmp_path))
    yield engine
    engine.close()


def aged_cache(engine, seed):
    """Return a cache with runs of deleted keys, some not flushed, and the places of the remaining keys."""
    if seed % 3 == 0:
        engine = EncryptedEngine(engine, Cipher({1: bytes(32)}, bytes(64), b"startnow"))
    rng, cache, live = random.Random(seed), WriteBackCache(engine, PREFIX, 1 << 20), set(PLACES)
    engine.write([(cache.family + place, encode_cell((b"v", 1, 0))) for place in PLACES])
    if rng.random() < 0.5:
        engine.sync()
    for length in (rng.choice([4000, 7900, 8000]), 700, 100):
        run = PLACES[rng.randrange(len(PLACES) - length + 1) :][:length]
        live -= set(run)
        if rng.random() < 0.7:
            engine.write([(cache.family + place, None) for place in run])
        else:
            cache.dirty.update({place[layout.HASH_BYTES :]: ABSENT for place in run})
    for key in (b"new%d" % number for number in range(rng.choice([0, 20]))):
        cache.store(key, (b"v", 2, 0))
        live.add(xxh3_64_digest(key) + key)
    return cache, sorted(live)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(12))
def test_steps_over_deleted_keys_are_short_and_find_each_key_once(engine, seed):
    cache, live = aged_cache(engine, seed)
    found, position, deleted = [], 0, set(PLACES) - set(live)
    while position is not None:
        step = list(cache.walk_step(position))
        start, end, position = position.to_bytes(8), b"\xff" * 9, None
        if step and step[-1][1] is STOPPED:
            end = step.pop()[0]
            position = int.from_bytes(end)
            assert position == bucket_start(position)
        assert sum(start <= place < end for place in deleted) <= 5 * MAX_SKIPPED_RECORDS
        found += [place for place, _ in step]
    assert found == live


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(6))
def test_whole_walks_over_deleted_keys_report_progress_and_find_each_key(engine, seed):
    cache, live = aged_cache(engine, seed)
    for places in (
        lambda: [place for place, _ in cache.walk()],
        lambda: [place for place, _ in cache.walk_selected(0, 0, NameFilter(b"*"))],
    ):
        reports = []
        cache.rows.on_progress = reports.append
        assert places() == live
        assert len(reports) >= 10


def test_a_scan_in_steps_crosses_deleted_records_that_no_window_can_separate(engine):
    keys = [bytes(20) + b"%05d" % number for number in range(1000)]
    engine.write([(key, b"v") for key in keys])
    engine.write([(key, None) for key in keys[1:-1]])
    assert [key for key, value in scan_in_steps(engine, *layout.ALL_GROUPS) if value] == [keys[0], keys[-1]]
