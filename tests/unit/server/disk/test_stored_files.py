"""The scrub's checks of RocksDB's files pass on intact ones, and find a changed byte wherever it is."""

import random

import pytest

from comity.server.disk.stored_files import DataDirectoryFiles
from comity.store.engines.rocksdb import RocksEngine
from comity.store.engines.table_files import DamagedFileError


@pytest.fixture(params=["whole", "partitioned"])
def engine(request, tmp_path):
    """An engine with compressed and uncompressed tables, range deletions, and either kind of index."""
    engine = RocksEngine(str(tmp_path / "state"), 2000 if request.param == "partitioned" else 1 << 20)
    stream = random.Random(1)
    for turn in range(3):
        puts = [(b"\0\0\0\5key %09d" % stream.getrandbits(24), b"%0200d" % n) for n in range(4000)]
        engine.write(puts, [(b"\0\0\0\5a", b"\0\0\0\5b")])
        engine.sync()
        if turn == 1:
            engine.tables.compact(b"", b"\xff")
    kinds = b"".join(path.read_bytes() for path in (tmp_path / "state").glob("*.sst"))
    assert (b"partitionedfilter." in kinds) == (request.param == "partitioned")
    yield engine
    engine.close()


@pytest.mark.slow
def test_intact_files_pass_and_a_changed_byte_anywhere_is_found(engine, tmp_path):
    files, stream = DataDirectoryFiles(str(tmp_path), str(tmp_path), engine), random.Random(2)
    listed = files.engine_files()
    assert len(listed) >= 3
    for file in listed:
        assert 5 in file.groups
        assert sum(files.verify_engine_file(file)) > 0.95 * file.size_bytes
        path = tmp_path / "state" / file.name
        data = path.read_bytes()
        is_table, size = file.name.endswith(".sst"), file.size_bytes
        # A table ends in its filters, indexes and properties, and a footer with unused bytes.
        offsets = [*stream.sample(range(size - 53), 4), *range(size - 8000, size - 53, 700), size - 1]
        with path.open("r+b", buffering=0) as opened:
            for offset in offsets if is_table else [0, 10, size - 1]:
                opened.seek(offset)
                opened.write(bytes([data[offset] ^ 1]))
                with pytest.raises(DamagedFileError):
                    sum(files.verify_engine_file(file))
                opened.seek(offset)
                opened.write(data[offset : offset + 1])


@pytest.mark.parametrize("engine", ["whole"], indirect=True)
def test_deleted_and_truncated_tables_are_found_while_the_engine_has_them_open(engine, tmp_path):
    files = DataDirectoryFiles(str(tmp_path), str(tmp_path), engine)
    deleted, truncated = files.engine_files()[:2]
    (tmp_path / "state" / deleted.name).unlink()
    (tmp_path / "state" / truncated.name).write_bytes(b"short")
    for file, reason in ((deleted, "No such file"), (truncated, "truncated")):
        with pytest.raises(DamagedFileError, match=reason):
            sum(files.verify_engine_file(file))
