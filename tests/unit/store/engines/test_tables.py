"""Manual compactions run beside writes, and go where the tombstones are."""

import random
import re
import threading
import time

import pytest

from comity.store.engines import layout, tables
from comity.store.engines.garbage import LEVEL_ZERO, MIN_TOMBSTONES, Survey, Table
from comity.store.engines.rocksdb import RocksEngine


@pytest.fixture
def engine(tmp_path):
    engine = RocksEngine(str(tmp_path / "state"))
    yield engine
    engine.close()


def key(group, number):
    return layout.generation_prefix(group, 1) + b"\1%08d" % number


def test_late_compaction_flushes_no_later_write(engine, monkeypatch):
    compact = tables._compact
    monkeypatch.setattr(tables, "_compact", lambda *args: (time.sleep(0.05), compact(*args)))
    engine.tables.begin_compaction(*layout.group_range(1))
    engine.write([(key(1, 1), b"the first half of a write")])
    assert engine.tables.end_compaction() == layout.group_range(1)[1]
    assert not any(table.records for table in engine.tables.survey().tables)


def test_flush_and_checkpoint_do_not_wait_for_a_compaction_and_reopening_cancels_it(
    engine, monkeypatch, tmp_path
):
    compact, cancelled = tables._compact, threading.Event()

    def compact_until_cancelled(database, *args):
        compact(database, *args)
        while not cancelled.wait(0.001):
            try:
                database.flush()
            except Exception:  # noqa: BLE001
                cancelled.set()

    monkeypatch.setattr(tables, "_compact", compact_until_cancelled)
    engine.tables.begin_compaction(*layout.ALL_GROUPS)
    engine.write([(key(1, 1), b"value")])
    engine.checkpoint(str(tmp_path / "copy"))
    assert engine.tables.is_compacting
    engine._read_only = True
    engine.recover()
    assert cancelled.is_set()
    assert engine.tables.end_compaction() is None
    assert engine.get(key(1, 1)) == b"value"


def test_compaction_keeps_the_keys_at_the_start_of_its_range(engine):
    records = [(b"a" + bytes(zeros), b"value") for zeros in range(3)]
    engine.write(records)
    engine.tables.compact(b"a", b"a\0")
    assert list(engine.scan(b"", b"z")) == records


def test_writes_do_not_wait_for_level_zero_while_space_is_reclaimed(engine):
    waits = []
    engine._compaction.has_large_disk, engine._compaction.throttle = True, lambda *_: waits.append(1)
    for engine.tables.is_reclaiming in True, False:
        engine.write([(b"key", bytes(2 << 20))])
        assert bool(waits) != engine.tables.is_reclaiming


@pytest.mark.slow
def test_deleted_group_is_compacted_in_pieces(tmp_path, monkeypatch):
    monkeypatch.setattr("comity.store.engines.compaction.TABLE_BYTES", 1 << 16)
    engine, rng = RocksEngine(str(tmp_path)), random.Random(1)
    engine.write([(key(1, number), rng.randbytes(1000)) for number in range(12_000)])
    engine.sync()
    engine.tables.begin_compaction(*layout.ALL_GROUPS, True)
    start = engine.tables.end_compaction()
    while start < layout.ALL_GROUPS[1]:
        start = engine.tables.compact(start, layout.ALL_GROUPS[1])
    count = len(engine.tables.table_files())
    before = (tmp_path / "LOG").stat().st_size
    engine.write([(key(1, 0), b"new")], [layout.group_range(1)])
    start, end = layout.group_range(1)
    while start < end:
        start = engine.tables.compact(start, end)
    assert list(engine.scan(*layout.ALL_GROUPS)) == [(key(1, 0), b"new")]
    assert engine.tables.survey().size_bytes < 100_000
    engine.close()
    log = (tmp_path / "LOG").read_bytes()[before:]
    inputs = [int(size) for size in re.findall(rb'"input_data_size": (\d+)', log)]
    assert count > 50
    assert max(inputs) < 3_000_000


@pytest.mark.slow
def test_churn_in_one_group_is_removed_without_rewriting_the_others(tmp_path, monkeypatch):
    monkeypatch.setattr("comity.store.engines.compaction.TABLE_BYTES", 1 << 16)
    monkeypatch.setattr("comity.store.engines.garbage.MIN_TOMBSTONES", 500)
    engine, rng = RocksEngine(str(tmp_path)), random.Random(1)
    engine.write([(key(group, n), rng.randbytes(200)) for group in (1, 3) for n in range(20_000)])
    start = b""
    while start < layout.ALL_GROUPS[1]:
        engine.tables.begin_compaction(start, layout.ALL_GROUPS[1], True)
        start = engine.tables.end_compaction()
    stored, before = engine.tables.survey().size_bytes, engine.tables.compacted_bytes
    engine.write([(key(2, number), b"value") for number in range(1000)])
    engine.tables.compact(*layout.group_range(2))
    engine.write([(layout.meta_key(0), b"meta"), *((key(2, number), None) for number in range(1000))])
    for _ in range(5):
        for stretch in engine.tables.survey().stretches[:1]:
            engine.tables.begin_compaction(stretch.start, stretch.end, True)
            engine.tables.end_compaction()
    survey = engine.tables.survey()
    assert sum(table.tombstones for table in survey.tables) < 10
    assert len(list(engine.scan(*layout.ALL_GROUPS))) == 40_001
    assert engine.tables.compacted_bytes - before < stored / 5
    engine.close()


def test_tombstones_are_found_after_a_restart(engine):
    engine.write([(key(1, number), None) for number in range(MIN_TOMBSTONES)])
    engine.close()
    reopened = RocksEngine(engine.path)
    assert reopened.tables.survey().stretches
    reopened.close()


def test_uncounted_table_is_not_taken_for_an_empty_one():
    churn = Table("", 5, 10, b"a", b"z", 0, MIN_TOMBSTONES)
    assert not Survey([churn, Table("", 6, 64 << 20, b"a", b"z", 0, 0)], 4).stretches


@pytest.mark.parametrize(("deleted_share", "is_worthwhile"), [(0.1, True), (0.02, False)])
def test_stretch_is_chosen_by_the_records_below_it(deleted_share, is_worthwhile):
    records = 100 * MIN_TOMBSTONES
    last_level = [Table("", 6, 1000, bytes([n]), bytes([n, 255]), records, 0) for n in range(1, 200)]
    churn = Table("", 5, 10, b"\7", b"\10\1", 0, int(2 * records * deleted_share))
    stretches = Survey([churn, *last_level], 4).stretches
    assert [each[:2] for each in stretches] == ([(b"\7", b"\10\1\0")] if is_worthwhile else [])
    assert all(1500 < each.cost_bytes < 2000 for each in stretches)
    assert Survey(last_level, 4, MIN_TOMBSTONES).stretches[0][:2] == LEVEL_ZERO
