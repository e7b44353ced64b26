"""RocksDB's work does not grow with the records that were deleted outside the range that is read."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from comity.store.engines import layout
from comity.store.engines.rocksdb import RANGE_BYTES, RocksEngine

PREFIX = layout.generation_prefix(5, 2)
CELLS, EXPIRY = (layout.family_prefix(PREFIX, each) for each in (layout.FAMILY_CELLS, layout.FAMILY_EXPIRY))
RECORDS = [(EXPIRY + b"%04d" % number, random.Random(number).randbytes(4000)) for number in range(1000)]
SMALL_BYTES = 1 << 20
"""A quarter of `RECORDS`, which leaves room for reading ahead."""


def bytes_read_by(work):
    def count():
        return int(Path("/proc/thread-self/io").read_text().split()[1])

    before = count()
    work()
    return count() - before


@pytest.fixture
def engine(tmp_path):
    with closing(RocksEngine(str(tmp_path), 1 << 16)) as engine:
        engine.write([(CELLS + b"a", b"1"), *RECORDS])
        yield engine


def delete_records(engine):
    engine.sync()
    engine.write([(key, None) for key, _ in RECORDS])
    engine.sync()


def test_view_does_not_read_the_deleted_records_after_a_range_or_a_missing_key(engine):
    delete_records(engine)
    with closing(engine.view()) as view:
        assert bytes_read_by(lambda: view.get(CELLS + b"b")) < SMALL_BYTES
        assert bytes_read_by(lambda: list(view.scan(CELLS, EXPIRY))) < SMALL_BYTES


def test_opening_does_not_read_deleted_values(engine):
    delete_records(engine)
    engine.close()
    assert bytes_read_by(lambda: RocksEngine(engine.path).close()) < SMALL_BYTES


def test_cleared_families_leave_the_memtable_and_no_view_keeps_them_in_tables(engine):
    with closing(engine.view()) as view:
        engine.write([], [layout.keys_range(PREFIX)])
        assert 0 < engine.tables.table_bytes(*layout.ALL_GROUPS) < SMALL_BYTES
        assert bytes_read_by(lambda: list(engine.scan(EXPIRY, layout.prefix_end(EXPIRY)))) < SMALL_BYTES
        assert view.get(RECORDS[7][0]) == RECORDS[7][1]


def test_deleted_ranges_fill_the_memtable(tmp_path):
    with closing(RocksEngine(str(tmp_path), flush_bytes=10 * RANGE_BYTES)) as engine:
        for number in range(11):
            assert not engine.tables.table_files()
            engine.write([], [layout.collection_rows_range(EXPIRY, number)])
        assert engine.tables.table_files()
