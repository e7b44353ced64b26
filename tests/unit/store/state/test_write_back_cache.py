"""The write-back cache is bounded, loses no dirty data, and flushes concurrently with applying."""

import sys
import threading
from pathlib import Path

import pytest
from tests.support.state_machines import Log, Replica, words
from xxhash import xxh3_64_digest

from comity.store.engines import layout
from comity.store.engines.memory import MemoryEngine
from comity.store.engines.rocksdb import RocksEngine
from comity.store.errors import StateError
from comity.store.execution import INTERNAL_ERROR
from comity.store.limits import StoreLimits
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import MIN_COMPACT_COMMANDS
from comity.store.persistence.meta import decode_meta, encode_meta
from comity.store.state.deletions import decode_words, encode_words
from comity.store.state.write_back_cache import ABOVE_ALL_HASHES


@pytest.mark.slow
def test_cache_stays_within_size_limit() -> None:
    bound = 100_000
    replica = Replica(Log(), limits=StoreLimits(cache_bytes=bound))
    for number in range(2000):
        replica.run([b"SET", b"%d" % number, b"x" * 500], [b"GET", b"%d" % (number // 2)])
        if number % 100 == 0:
            replica.flush()
        assert replica.machine.stats()["cached_bytes"] <= bound + 2000
    replica.flush()
    for number in range(2000):
        assert replica.machine.read([[b"STRLEN", b"%d" % number]], 2) == [b":500\r\n"]
        assert replica.machine.stats()["cached_bytes"] <= bound + 2000
    assert 20 < replica.machine.stats()["cached_keys"] < 200


def test_cached_bytes_equal_size_of_cached_cells() -> None:
    replica = Replica(Log())
    replica.run(words("SET a 12345"), words("APPEND a 67"), words("SET b v"), words("DEL b"), words("GET c"))
    replica.flush()
    context = replica.machine._context
    context.highest_evicted_hash = ABOVE_ALL_HASHES  # As after a restart.
    replica.run(words("GET a"), words("GET c"))
    expected = sum(len(key) + len(cell[0] or b"") + 200 for key, cell in context.hot.items())
    assert context.hot_bytes == expected + 40  # Only c was loaded from the engine, which costs more.


def test_dirty_bytes_grow_with_writes_and_reset_on_flush() -> None:
    replica = Replica(Log())
    assert replica.machine.dirty_bytes() == 0
    replica.run([b"SET", b"a", b"x" * 1000])
    assert replica.machine.dirty_bytes() > 1000
    job = replica.machine.begin_flush()
    assert job is not None
    replica.run([b"SET", b"b", b"x" * 300])
    job.run()
    replica.machine.end_flush(job)
    assert 300 < replica.machine.dirty_bytes() < 1000
    replica.flush()
    assert replica.machine.dirty_bytes() == 0
    assert replica.machine.begin_flush() is None
    replica.log.noop()
    replica.catch_up()
    assert replica.machine.dirty_bytes() > 0


def test_durable_index_is_flushed_index_at_last_sync() -> None:
    replica = Replica(Log())
    replica.run(words("SET a 1"))
    replica.flush()
    replica.run(words("SET a 2"))
    assert (replica.machine.applied, replica.machine.flushed, replica.machine.durable) == (2, 1, 0)
    replica.sync()
    assert replica.machine.durable == 1
    replica.crash()
    assert (replica.machine.applied, replica.machine.durable) == (1, 1)
    assert replica.machine.read([words("GET a")], 2) == [b"$1\r\n1\r\n"]


def test_flushall_deletes_the_old_generation_in_the_next_flush() -> None:
    replica = Replica(Log())
    replica.run(*([b"SET", b"%d" % number, b"v", b"EX", b"10"] for number in range(100)))
    replica.flush()
    for _ in range(3):
        replica.run(words("SET a v"), words("FLUSHALL"), words("FLUSHALL"))
        replica.flush()
        # The meta record, one origin and one block of deleted keys.
        assert len(list(replica.engine.scan(b"", b"\xff" * 8))) == 3
    assert replica.machine.next_expiry_ms() is None


def test_entries_must_come_in_order() -> None:
    machine = StateMachine(1, MemoryEngine())
    machine.advance(1, 1)
    for index in (1, 3):
        with pytest.raises(StateError, match=f"cannot apply entry {index} after entry 1"):
            machine.advance(index, 1)
        with pytest.raises(StateError, match=f"cannot apply entry {index} after entry 1"):
            machine.apply(index, 1, b"")


def test_broken_invariant_fails_a_handler_and_stops_the_replica_outside_one() -> None:
    replica = Replica(Log())
    replica.machine._context.hot = None  # type: ignore[assignment]
    assert replica.run(words("SET k v")) == [INTERNAL_ERROR]
    with pytest.raises(AttributeError):
        replica.run(*[words("SET k v")] * MIN_COMPACT_COMMANDS)


def test_unknown_or_unreadable_state_format_is_rejected() -> None:
    engine = MemoryEngine()
    engine.write([(layout.meta_key(1), b"junk")])
    with pytest.raises(StateError, match="of a shard cannot be read"):
        StateMachine(1, engine)
    replica = Replica(Log())
    replica.run(words("SET a v"))
    replica.flush()
    key = layout.meta_key(7)
    meta = decode_meta(replica.engine.get(key) or b"", 7)
    meta.version = 99
    replica.engine.write([(key, encode_meta(meta))])
    with pytest.raises(
        StateError,
        match=r"has format 99, and this version of comity reads formats 1 to \d+; start a newer version",
    ):
        StateMachine(7, replica.engine)


def test_buckets_are_written_big_endian() -> None:
    assert encode_words([1, 258]) == bytes([0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, 2])
    assert decode_words(encode_words([0, 7, 1 << 60])).tolist() == [0, 7, 1 << 60]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["memory", "rocksdb"])
def test_reads_stay_correct_while_another_thread_flushes(kind: str, tmp_path: Path) -> None:
    """Frequent thread switches and a tiny cache make races likely."""
    engine = MemoryEngine() if kind == "memory" else RocksEngine(str(tmp_path))
    replica = Replica(Log(), engine, StoreLimits(cache_bytes=20_000))
    failures: list[BaseException] = []
    keys = [b"key:%d" % number for number in range(300)]
    expected: dict[bytes, int] = {}
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        for turn in range(40):
            some = keys[turn * 7 % 300 : turn * 7 % 300 + 60]
            replica.run(*([b"INCR", key] for key in some), *([b"DEL", key] for key in some[:5]))
            for key in some:
                expected[key] = expected.get(key, 0) + 1
            for key in some[:5]:
                expected.pop(key, None)
            job = replica.machine.begin_flush()
            assert job is not None

            def run(run: object = job.run) -> None:
                try:
                    run()  # type: ignore[operator]
                except BaseException as error:  # noqa: BLE001
                    failures.append(error)

            thread = threading.Thread(target=run)
            thread.start()
            while True:
                alive = thread.is_alive()
                replies = replica.machine.read([[b"GET", key] for key in keys], 2)
                wanted = [b"%d" % expected[key] if key in expected else None for key in keys]
                assert [
                    reply.split(b"\r\n")[1] if reply != b"$-1\r\n" else None for reply in replies
                ] == wanted
                (listed,) = replica.machine.read([[b"KEYS", b"*"]], 2)
                assert listed.startswith(b"*%d\r\n" % len(expected))
                if not alive:
                    break
            thread.join()
            replica.machine.end_flush(job)
    finally:
        sys.setswitchinterval(interval)
    assert failures == []
    digest = replica.machine.digest()
    replica.flush()
    assert StateMachine(7, engine).digest() == digest
    engine.close()


class CountingEngine(MemoryEngine):
    lookups = 0

    def get(self, key):
        self.lookups += 1
        return super().get(key)

    def get_many(self, keys):
        return [self.get(key) for key in keys]


def flush(machine: StateMachine) -> None:
    machine.advance(machine.applied + 1, 1)
    job = machine.begin_flush()
    job.run()
    machine.end_flush(job)


def test_new_group_looks_up_no_key_until_one_is_evicted() -> None:
    engine = CountingEngine()
    machine = StateMachine(1, engine)
    context, before = machine.context, engine.lookups
    context.put(b"old", b"1")
    flush(machine)
    for _ in range(2):
        context.prefetch([b"a", b"b"])
        assert (context.get(b"missing"), engine.lookups) == (None, before)
        context.rotate()
    assert (context.get(b"old"), engine.lookups) == (b"1", before + 1)
    assert StateMachine(1, engine).context.get(b"old") == b"1"


@pytest.mark.parametrize("cache_bytes", [1000, 100_000])
def test_keys_copied_in_hash_order_need_no_lookups_and_are_found_again(cache_bytes: int) -> None:
    engine = CountingEngine()
    machine = StateMachine(1, engine, StoreLimits(cache_bytes=cache_bytes))
    context, before = machine.context, engine.lookups
    keys = sorted([b"%d" % number for number in range(1500)], key=xxh3_64_digest)
    for is_copying in (True, False):
        for start in range(0, len(keys), 150):
            batch = keys[start : start + 150]
            context.prefetch(batch)
            context.put_all(batch, batch)
            flush(machine)
        assert context.keys == len(keys)
        if cache_bytes > 1000:  # A smaller cache forgets the prefetched keys before they are written.
            assert (engine.lookups == before) is is_copying


def test_new_group_rarely_looks_up_new_keys_after_evictions_and_finds_all_old_ones() -> None:
    engine = CountingEngine()
    context = (machine := StateMachine(1, engine, StoreLimits(cache_bytes=100_000))).context
    keys = [b"%d" % number for number in range(6000)]
    for start in range(0, len(keys), 150):
        batch = keys[start : start + 150]
        context.prefetch(batch[:140])
        context.put_all(batch[:140], batch[:140])
        for key in batch[140:]:
            context.put(key, key)
        flush(machine)
    assert context.highest_evicted_hash
    assert engine.lookups < len(keys) // 10
    assert (context.keys, list(map(context.get, keys))) == (len(keys), keys)
    for start in range(0, len(keys), 150):
        context.prefetch([*keys[start : start + 150], b"missing"])
        assert list(map(context.get, keys[start : start + 150])) == keys[start : start + 150]


def test_emptied_group_frees_its_filter_and_finds_its_new_keys() -> None:
    machine = StateMachine(1, MemoryEngine(), StoreLimits(cache_bytes=8000))
    context, keys = machine.context, [b"%d" % number for number in range(500)]
    context.put_all(keys, keys)
    flush(machine)
    assert context.stored_keys.size_bytes
    context.flush_all()
    assert not context.stored_keys.size_bytes
    context.put_all(keys[:100], keys[:100])
    flush(machine)
    assert list(map(context.get, keys)) == keys[:100] + [None] * 400


def test_filter_of_stored_keys_is_dropped_when_it_is_full() -> None:
    machine = StateMachine(1, MemoryEngine(), StoreLimits(cache_bytes=800))
    keys = [b"%d" % number for number in range(500)]
    machine.context.put_all(keys, keys)
    flush(machine)
    assert machine.context.stored_keys is None
    assert list(map(machine.context.get, keys)) == keys
