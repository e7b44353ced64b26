"""No part of a write that fails halfway reaches the disk."""

from contextlib import closing

import pytest

from comity.store.engines import layout
from comity.store.engines.rocksdb import RocksEngine
from comity.store.errors import EngineError

EARLIER = [(b"earlier", b"value")]
RECORDS = [(b"key %04d" % number, b"value") for number in range(1000)]


def fail_in_second_slice(engine, error):
    write, slices = engine._write, []

    def write_slice(batch):
        slices.append(batch)
        if len(slices) == 2 and error is not EngineError:
            raise error
        write(None if len(slices) == 2 else batch)  # RocksDB's binding rejects None.

    engine._write = write_slice
    with pytest.raises(error):
        engine.write(RECORDS)


def stored(path):
    with closing(RocksEngine(str(path))) as engine:
        return list(engine.scan(b"", b"z"))


@pytest.mark.parametrize("error", [EngineError, MemoryError, KeyboardInterrupt])
def test_closing_after_half_a_write_stores_none_of_it(tmp_path, error):
    with closing(RocksEngine(str(tmp_path))) as engine:
        engine.write(EARLIER)
        engine.sync()
        fail_in_second_slice(engine, error)
    assert stored(tmp_path) == EARLIER


def test_recovery_after_half_a_write_keeps_only_the_whole_ones(tmp_path):
    with closing(RocksEngine(str(tmp_path))) as engine:
        engine.write(EARLIER)
        fail_in_second_slice(engine, EngineError)
        engine.recover()
        assert list(engine.scan(b"", b"z")) == EARLIER
        engine.write(RECORDS)
    assert stored(tmp_path) == EARLIER + RECORDS


def test_closing_during_a_compaction_stores_the_whole_writes(tmp_path):
    with closing(RocksEngine(str(tmp_path))) as engine:
        engine.tables.begin_compaction(*layout.ALL_GROUPS)
        engine.write(EARLIER)
    assert stored(tmp_path) == EARLIER
