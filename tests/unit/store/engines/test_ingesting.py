"""Snapshots that are written straight into tables, compared with ordinary writes."""

from contextlib import closing
from random import Random

import pytest

from comity.backup.archive import ephemeral_cipher
from comity.store.engines import ingesting, layout
from comity.store.engines.encrypted import EncryptedEngine
from comity.store.engines.memory import MemoryEngine
from comity.store.engines.rocksdb import RocksEngine
from comity.store.engines.table_files import verify_table
from comity.store.errors import EngineError

pytestmark = pytest.mark.slow


def snapshot_writes(draw, group):
    """Yield a receiver's writes. Many names share a plain-text prefix, so encryption reorders them."""
    prefix, clear = layout.generation_prefix(group, 3), [layout.generation_range(group, 3, 3)]
    families = [layout.family_prefix(prefix, draw.choice((1, 2, 6))) for _ in range(150)]
    keys = sorted(
        {layout.expiry_key(each, draw.randrange(4), draw.randbytes(draw.randrange(3))) for each in families}
    )
    while keys:
        count = draw.randrange(25)
        yield [(key, draw.randbytes(draw.randrange(50))) for key in keys[:count]], clear
        keys, clear = keys[count:], []
    yield [(layout.meta_key(group), b"meta")], []


@pytest.mark.parametrize("seed", range(6))
def test_handed_over_tables_are_intact_and_equal_ordinary_writes(seed, tmp_path, monkeypatch):
    draw, cipher, is_orderly = Random(seed), ephemeral_cipher(), seed < 2
    monkeypatch.setattr(ingesting, "MAX_TABLE_RECORDS", 40)
    writes = [list(snapshot_writes(draw, group)) for group in range(3)]
    if not is_orderly:
        monkeypatch.setattr(ingesting, "MAX_HELD_RECORDS", 3)
        monkeypatch.setattr(ingesting, "MAX_UNFINISHED_TABLES", 2)
        writes[0][:0] = list(snapshot_writes(draw, 0))[:3]
        writes[1].insert(4, ([(key, None) for key, _ in writes[1][3][0]], []))
        writes[2].insert(4, ([(key, b"again") for key, _ in writes[2][2][0]], []))

    def wrapped(engine):
        return EncryptedEngine(engine, cipher) if seed % 2 else engine

    model = MemoryEngine()
    with closing(ingesting.IngestingEngine(str(tmp_path / "image"), 2000, range(3))) as tables:
        while writes := [each for each in writes if each]:
            write = draw.choice(writes).pop(0)
            for engine in model, wrapped(tables):
                engine.write(*write)
                engine.sync()
        if is_orderly:
            bounds = [
                key for span in sorted(each[2:] for each in tables.tables.table_files()) for key in span
            ]
            assert bounds == sorted(bounds)
            assert len(bounds) > 12
        tables.hand_over(str(tmp_path / "node"))
        wanted = list(model.scan(*layout.ALL_GROUPS))
        assert list(wrapped(tables).scan(*layout.ALL_GROUPS)) == wanted
    files = [path.read_bytes() for path in (tmp_path / "node").glob("*.sst")]
    assert (
        any(b"partitionedfilter" in data and b"external_sst_file" in data for data in files) or not is_orderly
    )
    for data in files:
        assert sum(verify_table(lambda at, size, data=data: data[at : at + size], len(data)))
    with closing(RocksEngine(str(tmp_path / "node"))) as node:
        assert list(wrapped(node).scan(*layout.ALL_GROUPS)) == wanted
        assert [(key, wrapped(node).get(key)) for key, _ in wanted] == wanted


def test_table_that_cannot_be_written_fails_the_restore(tmp_path):
    with closing(ingesting.IngestingEngine(str(tmp_path), None, [0])) as tables:
        (tmp_path / "incoming-0").mkdir()
        with pytest.raises(EngineError, match="writable"):
            [tables.write(*write) for write in snapshot_writes(Random(1), 0)]
        with pytest.raises(EngineError):
            tables.hand_over(str(tmp_path / "node"))
