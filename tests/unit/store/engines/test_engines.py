"""The storage engine contract, for the memory and RocksDB engines."""

import gc
import os
import resource
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.waiting import until

from comity.store.engines import Engine
from comity.store.engines.compaction import BULK_LEVEL_ZERO_FILES, LEVEL_ZERO_FILES, CompactionPolicy
from comity.store.engines.memory import MemoryEngine
from comity.store.engines.rocksdb import SLICE_PUTS, RocksEngine
from comity.store.errors import EngineError

Crash = Callable[[], Engine]


class Subject:
    """The engine under test, with a function that returns its state after a crash."""

    def __init__(self, engine: Engine, crash: Crash) -> None:
        self.engine = engine
        self.crash = crash


@pytest.fixture(params=["memory", "rocksdb"])
def subject(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Subject]:
    opened: list[Engine] = []
    if request.param == "memory":
        memory = MemoryEngine()
        opened.append(memory)
        yield Subject(memory, memory.crashed)
    else:
        rocks = RocksEngine(str(tmp_path / "state"))
        opened.append(rocks)

        def crash() -> Engine:
            # A copy of the open database's files is what a process crash would leave.
            copy = tmp_path / f"crashed-{len(opened)}"
            shutil.copytree(tmp_path / "state", copy)
            opened.append(RocksEngine(str(copy)))
            return opened[-1]

        yield Subject(rocks, crash)
    for engine in opened:
        engine.close()


def content(engine: Engine) -> dict[bytes, bytes]:
    return dict(engine.scan(b"", b"\xff" * 8))


def test_get_returns_last_written_value(subject: Subject) -> None:
    engine = subject.engine
    assert engine.get(b"a") is None
    engine.write([(b"a", b"1"), (b"b", b""), (b"a", b"2")])
    assert (engine.get(b"a"), engine.get(b"b")) == (b"2", b"")
    engine.write([(b"a", None), (b"missing", None)])
    assert engine.get_many([b"b", b"a", b"missing"]) == [b"", None, None]
    assert engine.get_many([]) == []


def test_keys_and_values_are_binary_safe(subject: Subject) -> None:
    pairs = {b"\x00": b"\xff" * 1000, b"\xfe\xff": b"\x00", b"\x00\x00": b"\r\n"}
    subject.engine.write(pairs.items())
    assert content(subject.engine) == pairs


def test_scan_returns_half_open_range_in_byte_order(subject: Subject) -> None:
    subject.engine.write([(bytes([byte]), b"%d" % byte) for byte in (9, 3, 200, 4, 127, 128)])
    assert [key[0] for key, _ in subject.engine.scan(b"\x04", b"\xc8")] == [4, 9, 127, 128]
    assert list(subject.engine.scan(b"\x05", b"\x05")) == []
    subject.engine.write([(b"\x05", b"new"), (b"\x09", None)])
    assert [key[0] for key, _ in subject.engine.scan(b"", b"\xff")] == [3, 4, 5, 127, 128, 200]


def test_write_clears_ranges_before_applying_puts(subject: Subject) -> None:
    subject.engine.write([(b"a1", b""), (b"a2", b""), (b"b1", b"")])
    subject.engine.write([(b"a1", b"new")], clear=[(b"a", b"b"), (b"x", b"y")])
    assert content(subject.engine) == {b"a1": b"new", b"b1": b""}


def test_view_is_isolated_from_later_writes(subject: Subject) -> None:
    subject.engine.write([(b"a", b"1"), (b"b", b"1")])
    view = subject.engine.view()
    subject.engine.write([(b"a", b"2"), (b"b", None), (b"c", b"2")], clear=[(b"b", b"c")])
    subject.engine.sync()
    assert (view.get(b"a"), view.get(b"b"), view.get(b"c")) == (b"1", b"1", None)
    assert list(view.scan(b"a", b"z")) == [(b"a", b"1"), (b"b", b"1")]
    assert list(view.scan(b"b", b"z")) == [(b"b", b"1")]
    view.close()
    view.close()


def test_crash_keeps_only_synced_writes(subject: Subject) -> None:
    subject.engine.write([(b"a", b"1"), (b"b", b"1"), (b"c", b"1")])
    subject.engine.sync()
    subject.engine.write([(b"a", b"2"), (b"b", None), (b"d", b"2")], clear=[(b"c", b"d")])
    assert content(subject.crash()) == {b"a": b"1", b"b": b"1", b"c": b"1"}
    subject.engine.sync()
    assert content(subject.crash()) == {b"a": b"2", b"d": b"2"}


def test_large_write_is_atomic_across_crash(subject: Subject) -> None:
    subject.engine.sync()
    many = [(b"%06d" % number, b"x" * 2000) for number in range(5 * SLICE_PUTS)]
    subject.engine.write(many)
    assert content(subject.crash()) == {}
    subject.engine.sync()
    assert content(subject.crash()) == dict(many)


def test_write_accepts_a_generator(subject: Subject) -> None:
    subject.engine.write((b"%d" % number, b"") for number in range(3 * SLICE_PUTS))
    assert len(content(subject.engine)) == 3 * SLICE_PUTS


def test_close_is_idempotent_and_later_writes_are_rejected(subject: Subject) -> None:
    subject.engine.close()
    subject.engine.close()
    with pytest.raises(EngineError, match="closed"):
        subject.engine.write([(b"a", b"1")])


@pytest.mark.slow
@given(
    st.lists(
        st.one_of(
            st.tuples(
                st.just("write"), st.dictionaries(st.binary(max_size=2), st.none() | st.binary(max_size=2))
            ),
            st.tuples(st.just("clear"), st.tuples(st.binary(max_size=2), st.binary(max_size=2))),
            st.tuples(st.sampled_from(["sync", "crash", "look"]), st.none()),
        ),
        max_size=30,
    )
)
@settings(max_examples=100)
def test_memory_engine_matches_dict_model_across_crashes(
    steps: list[tuple[str, object]],
) -> None:
    engine, now, synced = MemoryEngine(), {}, {}  # type: ignore[var-annotated]
    for kind, argument in steps:
        if kind == "write":
            assert isinstance(argument, dict)
            engine.write(argument.items())
            now = {key: value for key, value in {**now, **argument}.items() if value is not None}
        elif kind == "clear":
            assert isinstance(argument, tuple)
            start, end = argument
            engine.write((), [(start, end)])
            now = {key: value for key, value in now.items() if not start <= key < end}
        elif kind == "sync":
            engine.sync()
            synced = now
        elif kind == "crash":
            engine, now = engine.crashed(), synced
        else:
            assert list(engine.scan(b"", b"\xff\xff\xff")) == sorted(now.items())
    assert list(engine.scan(b"", b"\xff\xff\xff")) == sorted(now.items())


# -- RocksDB only


def test_second_engine_on_same_directory_is_rejected_with_advice(tmp_path: Path) -> None:
    first = RocksEngine(str(tmp_path))
    with pytest.raises(EngineError, match="in use by a running process") as caught:
        RocksEngine(str(tmp_path))
    assert str(tmp_path) in str(caught.value)
    assert "another directory" in caught.value.advice
    first.close()
    RocksEngine(str(tmp_path)).close()


def test_writes_survive_clean_close(tmp_path: Path) -> None:
    engine = RocksEngine(str(tmp_path))
    engine.write([(b"a", b"1")])
    engine.close()
    engine = RocksEngine(str(tmp_path))
    assert engine.get(b"a") == b"1"
    engine.close()


@pytest.mark.parametrize(
    ("is_short", "count", "trims"), [(True, 2000, True), (False, 2000, False), (True, 9, False)]
)
def test_large_write_makes_room_only_if_memory_is_short(tmp_path, monkeypatch, is_short, count, trims):
    trimmed, puts = [], [(b"%05d" % number, bytes(100)) for number in range(count)]
    monkeypatch.setattr("comity.store.engines.rocksdb.trim_heap", lambda: trimmed.append(None))
    with closing(RocksEngine(str(tmp_path), 1 << 20, 50_000, is_memory_short=lambda: is_short)) as engine:
        engine.write(puts)
        assert content(engine) == dict(puts)
        assert engine.block_cache_bytes == 1 << 20
    assert bool(trimmed) == trims


@pytest.mark.slow
def test_memtables_are_flushed_only_between_writes(tmp_path: Path) -> None:
    engine = RocksEngine(str(tmp_path / "state"), flush_bytes=100_000)
    for number in range(3):  # Too few to trigger a compaction during the copy.
        engine.write([(b"%d-%05d" % (number, key), b"x" * 100) for key in range(2000)])
        shutil.copytree(tmp_path / "state", tmp_path / f"copy-{number}")
        copy = RocksEngine(str(tmp_path / f"copy-{number}"))
        assert len(content(copy)) == 2000 * (number + 1)
        copy.close()
    engine.close()


@contextmanager
def limited(kind: int, limit: int) -> Iterator[None]:
    """Temporarily lower the soft resource limit `kind` of this process."""
    before = resource.getrlimit(kind)
    resource.setrlimit(kind, (limit, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(kind, before)


@contextmanager
def file_size_exhausted() -> Iterator[None]:
    with limited(resource.RLIMIT_FSIZE, 100_000):
        yield


@contextmanager
def descriptors_exhausted() -> Iterator[None]:
    taken = []
    gc.collect()  # A later collection could close the sockets of earlier tests, and so free descriptors.
    with limited(resource.RLIMIT_NOFILE, 200):
        try:
            while True:
                taken.append(os.open("/dev/null", os.O_RDONLY))
        except OSError:
            yield
        finally:
            for fd in taken:
                os.close(fd)


@pytest.mark.slow
@pytest.mark.parametrize("exhaustion", [file_size_exhausted, descriptors_exhausted])
def test_pending_writes_persist_after_resource_exhaustion_ends(
    tmp_path: Path, exhaustion: Callable[[], AbstractContextManager[None]]
) -> None:
    engine = RocksEngine(str(tmp_path / "state"))
    engine.write([(b"old", b"1"), (b"gone", b"1")])
    engine.sync()
    many = {b"%06d" % number: os.urandom(500) for number in range(1000)}
    engine.write(many.items(), clear=[(b"go", b"gp")])
    view = engine.view()
    with exhaustion():
        for attempt in (engine.sync, engine.sync, lambda: engine.write([(b"new", b"1")]), engine.recover):
            with pytest.raises(EngineError) as caught:
                attempt()
            assert not caught.value.damage
        assert content(engine) == {b"old": b"1", **many}, "reads must keep working"
        assert engine.get_many([b"old", b"000000", b"new"]) == [b"1", many[b"000000"], None]
    engine.recover()
    assert content(engine) == {b"old": b"1", **many}
    with pytest.raises(EngineError, match="the view is closed"):
        view.get(b"old")
    engine.write([(b"new", b"1")])
    engine.sync()
    shutil.copytree(tmp_path / "state", tmp_path / "crashed")
    engine.close()
    copy = RocksEngine(str(tmp_path / "crashed"))
    assert content(copy) == {b"old": b"1", b"new": b"1", **many}
    copy.close()


def test_interrupted_write_leaves_no_partial_data(tmp_path: Path) -> None:
    engine = RocksEngine(str(tmp_path))
    engine.write([(b"a", b"1")])

    def puts() -> Iterator[tuple[bytes, bytes | None]]:
        for number in range(2 * SLICE_PUTS):
            yield b"%06d" % number, b""
        raise MemoryError

    with pytest.raises(MemoryError):
        engine.write(puts(), clear=[(b"a", b"b")])
    engine.close()
    engine = RocksEngine(str(tmp_path))
    assert content(engine) == {b"a": b"1"}
    engine.close()


def test_failed_large_write_is_discarded_and_can_be_retried(tmp_path: Path) -> None:
    engine = RocksEngine(str(tmp_path))
    large = os.urandom(3 << 20)
    engine.write([(b"small", b"1")])
    with file_size_exhausted(), pytest.raises(EngineError):
        engine.write([(b"large", large)])
    engine.recover()
    assert content(engine) == {b"small": b"1"}
    engine.write([(b"large", large)])
    assert content(engine) == {b"small": b"1", b"large": large}
    engine.close()


def test_reader_thread_gets_no_old_record_while_the_engine_is_reopened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = RocksEngine(str(tmp_path))
    engine.write([(b"key", b"old")])
    engine.sync()
    engine.write([(b"key", b"new"), (b"padding", os.urandom(500_000))])
    with file_size_exhausted(), pytest.raises(EngineError):
        engine.sync()
    write, seen = engine._write, []

    def read_and_write(batch) -> None:
        try:
            seen.extend(engine.get_many([b"key"]))
        except EngineError:
            seen.append("rejected")
        write(batch)

    monkeypatch.setattr(engine, "_write", read_and_write)
    engine.recover()
    assert set(seen) == {"rejected"}
    assert engine.get_many([b"key"]) == [b"new"]
    engine.close()


def test_checkpoint_opens_as_independent_database(tmp_path: Path) -> None:
    engine = RocksEngine(str(tmp_path / "state"))
    engine.write([(b"a", b"1")])
    engine.checkpoint(str(tmp_path / "copy"))
    engine.write([(b"a", b"2")])
    copy = RocksEngine(str(tmp_path / "copy"))
    assert (copy.get(b"a"), engine.get(b"a")) == (b"1", b"2")
    with pytest.raises(EngineError):
        engine.checkpoint(str(tmp_path / "copy"))
    copy.close()
    engine.close()


def test_memory_engine_rejects_checkpoints() -> None:
    with pytest.raises(EngineError, match="use the rocksdb engine"):
        MemoryEngine().checkpoint("/nowhere")


@pytest.mark.slow
def test_corrupt_database_raises_instead_of_losing_keys(tmp_path: Path) -> None:
    engine = RocksEngine(str(tmp_path))
    engine.write([(b"%06d" % number, b"%d" % number * 20) for number in range(20_000)])
    engine.sync()
    engine.close()
    table = max(tmp_path.glob("*.sst"))
    damaged = bytearray(table.read_bytes())
    damaged[len(damaged) // 2 : len(damaged) // 2 + 4000] = bytes(4000)
    table.write_bytes(damaged)
    with pytest.raises(EngineError, match="damaged") as caught:
        list(RocksEngine(str(tmp_path)).scan(b"", b"\xff"))
    assert caught.value.damage
    assert "comity rebuild" in caught.value.advice


def test_corruption_error_is_one_line_with_advice(tmp_path: Path) -> None:
    engine = RocksEngine(str(tmp_path))
    engine.write([(b"a", b"1")])
    engine.close()
    max(tmp_path.glob("*.sst")).write_bytes(b"junk")
    with pytest.raises(EngineError, match="comity rebuild") as caught:
        RocksEngine(str(tmp_path))
    assert "\n" not in str(caught.value)


def test_invalid_database_directory_is_rejected(tmp_path: Path) -> None:
    RocksEngine(str(tmp_path)).close()
    (tmp_path / "CURRENT").write_bytes(b"junk")
    with pytest.raises(EngineError, match="damaged or was not created by comity"):
        RocksEngine(str(tmp_path))
    with pytest.raises(EngineError):
        RocksEngine("/proc/nowhere")


def test_reopened_database_uses_new_block_cache_size(tmp_path: Path) -> None:
    for size in (32 << 20, 64 << 20):
        engine = RocksEngine(str(tmp_path / "state"), block_cache_bytes=size)
        engine.write([(b"a", b"1")])
        assert engine.block_cache_bytes == size
        engine.close()


def test_memtable_is_flushed_before_a_write_that_does_not_fit(tmp_path: Path) -> None:
    engine = RocksEngine(str(tmp_path / "state"), flush_bytes=100_000)
    for number in range(2):
        engine.write([(b"%d-%05d" % (number, key), b"x" * 100) for key in range(600)])
    shutil.copytree(tmp_path / "state", tmp_path / "copy")
    copy = RocksEngine(str(tmp_path / "copy"))
    assert len(content(copy)) == 600
    copy.close()
    engine.close()


@pytest.mark.slow
def test_indexes_and_filters_share_the_block_cache_at_any_number_of_keys(tmp_path: Path) -> None:
    def used_bytes() -> int:
        names = ("rocksdb.estimate-table-readers-mem", "rocksdb.block-cache-capacity")
        return sum(engine._require_database().property_int_value(name) or 0 for name in names)

    budget = 60_000
    engine = RocksEngine(str(tmp_path), block_cache_bytes=budget)
    for number in range(3):  # Whole filters would take 94,000 bytes.
        engine.write([(b"%d-%05d" % (number, key), b"") for key in range(25_000)])
        engine.sync()
        assert used_bytes() == budget
    engine.close()
    engine = RocksEngine(str(tmp_path), block_cache_bytes=budget)
    assert engine.get_many([b"0-00007", b"2-00007", b"2-00007x"]) == [b"", b"", None]
    assert used_bytes() == budget
    engine.close()


def test_writes_do_not_wait_for_the_files_that_a_bulk_load_has_left(tmp_path: Path, monkeypatch) -> None:
    policy, files, waits = CompactionPolicy(str(tmp_path)), [], []
    policy.has_large_disk = True
    database = SimpleNamespace(property_int_value=lambda name: files[-1] if "level0" in name else 0)
    monkeypatch.setattr("comity.store.engines.compaction.time", SimpleNamespace(sleep=waits.append))
    for count, is_bulk_loading in ((60, True), (61, False), (5, False), (61, False)):
        assert not waits
        files.append(count)
        policy.throttle(database, is_bulk_loading)
    assert waits


@pytest.mark.slow
def test_bulk_load_postpones_compaction_for_a_bounded_number_of_files(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("comity.store.engines.compaction.TABLES_PER_DISK", 1)  # Any disk counts as large.
    monkeypatch.setattr("comity.store.engines.compaction.BULK_FREE_BYTES", 0)
    engine = RocksEngine(str(tmp_path))
    engine.tables.is_bulk_loading = True

    def add_file() -> int:
        engine.write([(b"first", b"value"), (b"last", b"value")])
        engine.sync()
        return len(engine._require_database().live_files())

    assert [add_file() for _ in range(BULK_LEVEL_ZERO_FILES - 1)] == list(range(1, BULK_LEVEL_ZERO_FILES))
    assert engine.tables.poll_busy()
    add_file()
    until("the compaction", lambda: len(engine._require_database().live_files()) <= 2)
    until("an idle engine", lambda: not engine.tables.poll_busy())
    engine.tables.is_bulk_loading = False
    for _ in range(LEVEL_ZERO_FILES):
        add_file()
    until("the compaction", lambda: len(engine._require_database().live_files()) < LEVEL_ZERO_FILES)
    engine.close()


def test_rocksdb_reopens_while_a_scan_of_a_view_is_suspended(tmp_path: Path) -> None:
    engine = RocksEngine(str(tmp_path))
    engine.write([(b"a", b"1"), (b"b", b"2")])
    begun, waiting = engine.view().scan(b"a", b"z"), engine.view().scan(b"a", b"z")
    assert next(begun) == (b"a", b"1")
    engine.close()
    RocksEngine(str(tmp_path)).close()
    for scan in (begun, waiting):
        with pytest.raises(EngineError, match="the view is closed"):
            next(scan)


def test_rocksdb_scan_gives_the_iterator_its_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without that bound, RocksDB steps over all deleted keys between the range and the next key."""
    engine = RocksEngine(str(tmp_path))
    engine.write([(b"a", b"1"), (b"b", None), (b"c", b"3")])
    monkeypatch.setattr(engine, "scan_iterator", lambda iterator, start, end: iterator)
    iterator = engine.scan(b"a", b"b")
    iterator.seek(b"a")
    assert iterator.key() == b"a"
    iterator.next()
    assert not iterator.valid()
    del iterator
    engine.close()


def test_records_that_are_scanned_once_stay_out_of_the_block_cache(tmp_path):
    engine, records = RocksEngine(str(tmp_path)), [(b"%04d" % n, bytes(1000)) for n in range(1000)]
    engine.write(records)
    engine.sync()
    for scan, is_cached in ((engine.scan_once, False), (engine.scan, True)):
        assert list(scan(b"0", b"9")) == records
        assert (engine._block_cache.cache.get_usage() > 100_000) == is_cached
    engine.close()
