"""SCAN outside the log, which treats a page's first keys together, beside the logged one, which does not."""

import random
from contextlib import closing
from itertools import count as count_from

import pytest
from msgspec.structs import replace
from tests.support.replies import parse_reply
from tests.support.state_machines import Log, Replica, words

from comity.store.compat import cursors
from comity.store.engines import key_slices, rocksdb
from comity.store.engines.disk_speed import DiskSpeed
from comity.store.engines.memory import MemoryEngine
from comity.store.engines.reader import RecordReader
from comity.store.engines.rocksdb import RocksEngine
from comity.store.state import scan_page
from comity.store.state.probe_keys import make_probe_key

PROBE_KEY = make_probe_key(b"key1")
WRITES = ["SET # v", "SET # v PX 5", "SET # v PX 900000", "SADD # m", "HSET # f v", "PEXPIRE # 5", "DEL #"]


@pytest.fixture(params=["memory", "rocksdb"])
def engine(request, tmp_path):
    with closing(MemoryEngine() if request.param == "memory" else RocksEngine(str(tmp_path))) as engine:
        yield engine


def changed_replicas(rng, engine):
    """Yield a replica after each of several rounds of writes, some of which are flushed."""
    replica = Replica(Log(), engine)
    replica.run([b"SET", PROBE_KEY, b"v"])
    for _ in range(6):
        keys = [f"key{rng.randrange(400)}" for _ in range(rng.choice([3, 30, 300]))]
        replica.run(*[words(rng.choice(WRITES[: rng.choice([5, 7])]).replace("#", key)) for key in keys])
        job = replica.machine.begin_flush(replica.log.format) if rng.random() < 0.6 else None
        replica.log.now_ms += rng.choice([0, 10])
        replica.run(words(f"SET key{rng.randrange(400)} v"))
        yield replica
        if job is not None:
            job.run()
            replica.machine.end_flush(job)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(8))
def test_a_local_scan_gives_the_pages_of_a_logged_one(seed, engine, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(scan_page, "MAX_HEAD_BYTES", rng.choice([200, 1 << 20]))
    monkeypatch.setattr(cursors, "BUCKET_BITS", rng.choice([cursors.BUCKET_BITS, 57]))
    for module in (key_slices, rocksdb):
        monkeypatch.setattr(module, "KEY_SLICE_BYTES", 100 if seed % 4 == 0 else 1 << 20)
    listed = 0
    for replica in changed_replicas(rng, engine):
        context = replica.machine.context
        for _ in range(30):
            options = rng.choice(["", "MATCH key1*", "MATCH *[27]", "TYPE set", "MATCH k*3* TYPE string"])
            position = cursors.position_argument(rng.getrandbits(64)).decode()
            command = words(f"SCAN {position} COUNT {rng.choice([1, 2, 10, 100, 1000])} {options}")
            logged, limits = replica.run(command)[0], context.limits
            assert replica.machine.read([command], 2)[0] == logged
            listed += len(parse_reply(logged)[1])
            context.limits = replace(limits, answer_bytes=rng.randrange(1, 900))
            local = replica.machine.read([command], 2)[0]
            with monkeypatch.context() as patch:
                patch.setattr(scan_page, "MAX_HEAD_KEYS", 0)
                assert replica.machine.read([command], 2)[0] == local
            context.limits = limits
    assert listed > 100


@pytest.mark.parametrize(("count", "is_long"), [(100, False), (1000, True)])
def test_only_a_large_page_becomes_a_long_read(count, is_long):
    replica = Replica(Log())
    replica.run([b"MSET", *[word for number in range(3000) for word in (b"key%d" % number, b"v")]])
    replica.flush()
    _, stop = replica.machine.try_read([words(f"SCAN 1 MATCH other* COUNT {count}")], 2)
    assert (stop is not None) == is_long


def test_key_slices_end_before_many_deleted_records(tmp_path):
    with closing(RocksEngine(str(tmp_path))) as engine:
        engine.write([(b"a", b"1"), (b"b", b"2"), *[(b"c%d" % n, None) for n in range(999)], (b"d", b"3")])
        slices = key_slices.key_slices(engine, b"a", b"z", [5, 5], b"b".__eq__)
        assert list(slices) == [([b"a", b"b"], {b"b": b"2"}, 1)]


@pytest.mark.parametrize(("size", "is_slow"), [(1, True), (1 << 20, False)])
def test_large_records_that_were_left_out_do_not_make_the_disk_seem_slow(tmp_path, size, is_slow):
    reader, speed = RecordReader(), DiskSpeed()
    speed.clock_ns = count_from(0, 1_000_000).__next__
    reader.measure(speed, int)
    with closing(RocksEngine(str(tmp_path))) as engine:
        engine.write([(b"%d" % number, bytes(size)) for number in range(6)])
        slices = key_slices.key_slices(engine, b"0", b"9", [1] * 6, b"other".__eq__)
        assert len(list(reader.while_fast(engine, slices))) == (4 if is_slow else 6)
        del slices
    assert speed.is_slow() == is_slow
