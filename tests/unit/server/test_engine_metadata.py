"""Damage to a file of RocksDB other than a table is harmless, or the scrub and the next start find it."""

import random
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from comity.server.disk.stored_files import DataDirectoryFiles
from comity.store.engines.manifest import MARK_FILE
from comity.store.engines.rocksdb import RocksEngine
from comity.store.engines.table_files import DamagedFileError
from comity.store.errors import EngineError

PAIRS = [(b"\0\0\0\5key %d" % number, b"value") for number in range(3)]


@pytest.fixture
def engine(tmp_path):
    with closing(RocksEngine(str(tmp_path / "state"))) as engine:
        for pair in PAIRS:
            engine.write([pair])
            engine.sync()
        yield engine


def file_of(engine, pattern):
    return max(Path(engine.path).glob(pattern))


def damaged_versions(data, places):
    """Yield changed contents of a file, and None for its deletion."""
    rng = random.Random(1)
    yield from (None, b"", rng.randbytes(len(data) + 50))
    for at in rng.sample(range(len(data)), min(places, len(data))):
        yield data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]
        yield data[:at]
        yield data[:at].ljust(len(data), b"\0")


def passes_scrub(engine):
    files = DataDirectoryFiles(engine.path, engine.path, engine)
    try:
        for file in files.engine_files():
            sum(files.verify_engine_file(file))
        return True
    except DamagedFileError:
        return False


def opens_after_crash(engine):
    """Return whether a copy opens with all data. Otherwise it must ask for a repair, and keep its tables."""
    copy = Path(shutil.copytree(engine.path, f"{engine.path}-copy"))
    tables = set(copy.glob("*.sst"))
    try:
        with closing(RocksEngine(str(copy))) as reopened:
            assert list(reopened.scan(b"", b"\xff")) == PAIRS
        return True
    except EngineError as error:
        if not error.corrupt or tables != set(copy.glob("*.sst")):
            raise
        return False
    finally:
        shutil.rmtree(copy)


@pytest.mark.slow
@pytest.mark.parametrize("places", [3, pytest.param(60, marks=pytest.mark.soak)])
def test_scrub_and_start_agree_on_damage_to_each_file(engine, places):
    for path in sorted(set(Path(engine.path).iterdir()) - {file_of(engine, "LOG")}):
        data = path.read_bytes()
        for damaged in damaged_versions(data, places) if path.suffix != ".sst" else ():
            if damaged is None:
                path.unlink()
            else:
                path.write_bytes(damaged)
            assert passes_scrub(engine) == opens_after_crash(engine), (path.name, damaged)
        path.write_bytes(data)


def test_damaged_length_is_found_in_a_database_without_a_mark(engine):
    file_of(engine, MARK_FILE).unlink()
    path, at = file_of(engine, "MANIFEST-*"), 0
    data = path.read_bytes()
    while at < len(data):
        path.write_bytes(data[: at + 5] + bytes([data[at + 5] ^ 64]) + data[at + 6 :])
        assert not passes_scrub(engine)
        assert not opens_after_crash(engine)
        at += 7 + int.from_bytes(data[at + 4 : at + 6], "little")


def test_scrub_finds_that_the_record_of_a_compaction_is_lost(engine):
    engine.write(PAIRS)
    engine.sync()
    before = file_of(engine, "MANIFEST-*").read_bytes()[: engine.manifest_mark.size_bytes]
    engine.tables.compact(b"", b"\xff")
    assert passes_scrub(engine)
    file_of(engine, "MANIFEST-*").write_bytes(before)
    assert not passes_scrub(engine)


@pytest.mark.parametrize("tail", [b"abc", b"abcd\x50\0\1part", bytes(100)], ids=["header", "record", "zeros"])
def test_torn_end_of_the_manifest_is_no_damage(engine, tail):
    with file_of(engine, "MANIFEST-*").open("ab") as file:
        file.write(tail)
    assert opens_after_crash(engine)


def test_records_that_span_blocks_pass(engine):
    for number in range(5):
        engine.write([(b"\0\0\0\5%020000d" % number, b"value")])
        engine.sync()
        assert passes_scrub(engine)
