"""A long read returns the state at its start, whatever the group does before it ends."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from tests.support.state_machines import SMALL, Log, Replica, words

from comity.store.engines.rocksdb import RocksEngine
from comity.store.limits import StoreLimits
from comity.store.machine.state_machine import ReadStop
from comity.store.values import rows

READS = [
    "HGETALL hash",
    "SUNION set other",
    "LRANGE list 0 -1",
    "ZRANGE zset 0 -1 WITHSCORES",
    "XRANGE stream - +",
    "SORT list BY key* GET key*",
    "DUMP hash",
    "KEYS *",
]
WRITES = [
    *["HSET hash {0} {1}", "SADD set {0}", "RPUSH list {0}", "ZADD zset {1} {0}", "XADD stream * f {0}"] * 8,
    *["HDEL hash {0}", "SREM set {0}", "LSET list 3 {0}", "LPOP list", "ZREM zset {0}", "SADD other {1}"] * 2,
    *["SET key{0} {1}", "DEL key{0}", "ZREMRANGEBYRANK zset 2 9", "XTRIM stream MAXLEN 20"] * 2,
]
RARE_WRITES = ["DEL hash", "RENAME other set", "LTRIM list 0 1", "FLUSHALL"]


def write(replica, rng):
    texts = [rng.choice(RARE_WRITES if rng.random() < 0.003 else WRITES) for _ in range(10)]
    replica.run(*[words(text.format(rng.randrange(60), rng.randrange(60))) for text in texts])


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("cache_bytes", [300, 20_000, 1 << 20])
@pytest.mark.parametrize("seed", range(3))
def test_reply_is_unaffected_by_later_writes_and_flushes(seed, cache_bytes):
    rng = random.Random(seed)
    replica = Replica(Log(), limits=StoreLimits(cache_bytes=cache_bytes, replicated=SMALL.replicated))
    machine, job, pending = replica.machine, None, []
    for _ in range(400):
        action = rng.random()
        if action < 0.4:
            write(replica, rng)
        elif action < 0.6 and job is None:
            job = machine.begin_flush()
        elif action < 0.6 and not job.written:
            job.run()
        elif action < 0.6:
            job = machine.end_flush(job)
        elif action < 0.8 or not pending:
            args = words(rng.choice(READS))
            pending.append((machine.begin_long_read(args, 2), machine.read([args], 2)))
        else:
            read, expected = pending.pop(rng.randrange(len(pending)))
            read.run(lambda: False)
            machine.end_long_read(read)
            assert [read.reply] == expected
    plain = Replica(replica.log, limits=replica.limits)
    plain.catch_up()
    assert machine.digest() == plain.machine.digest()


@pytest.mark.slow
def test_thread_reads_from_rocksdb_while_the_rows_are_rewritten(tmp_path):
    with closing(RocksEngine(str(tmp_path))) as engine, ThreadPoolExecutor(1) as thread:
        rng, replica = random.Random(0), Replica(Log(), engine, SMALL)
        for text in READS * 10:
            expected = replica.machine.read([words(text)], 2)
            read = replica.machine.begin_long_read(words(text), 2)
            write(replica, rng)
            replica.flush()
            running = thread.submit(read.run, lambda: False)
            write(replica, rng)
            replica.flush()
            running.result()
            replica.machine.end_long_read(read)
            assert [read.reply] == expected


@pytest.fixture
def machine(monkeypatch):
    monkeypatch.setattr(rows, "STEPS_PER_REPORT", 8)
    replica = Replica(Log(), limits=SMALL)
    replica.run([b"RPUSH", b"list", *[b"%d" % n for n in range(200)]])
    return replica.machine


def test_reads_stop_before_a_long_one(machine):
    commands = [words("LLEN list"), words("LPOS list absent"), words("LLEN list")]
    assert machine.try_read(commands, 2) == ([b":200\r\n"], ReadStop([]))


@pytest.mark.parametrize("options", ["COUNT 1", "COUNT 1 ANY"])
def test_search_of_many_places_is_long_before_it_reads_them(monkeypatch, options):
    monkeypatch.setattr(rows, "STEPS_PER_REPORT", 100)
    replica = Replica(Log())
    replica.run(words("GEOADD places " + " ".join(f"1 1 {n}" for n in range(3200))))
    _, stop = replica.machine.try_read([words(f"GEOSEARCH places FROMLONLAT 1 1 BYRADIUS 1 m {options}")], 2)
    assert (stop is not None) == ("ANY" not in options)


@pytest.mark.parametrize("read", ["KEYS {}", "SCAN 0 MATCH {}", "SSCAN set 0 MATCH {}"])
@pytest.mark.parametrize(("wildcards", "is_long"), [(1, False), (1000, True)])
def test_costly_pattern_is_long_even_for_one_key(read, wildcards, is_long):
    replica, name = Replica(Log()), b"b" + b"a" * 10_000  # Without a "b", KEYS would not try the pattern.
    replica.run([b"SET", name, b""])
    replica.run([b"SADD", b"set", name])
    _, stop = replica.machine.try_read([words(read.format("*" + "?" * wildcards + "b*"))], 2)
    assert (stop is not None) == is_long


def test_many_short_reads_are_not_long(machine):
    assert machine.try_read([words("LINDEX list 99")] * 50, 2) == ([b"$2\r\n99\r\n"] * 50, None)


def test_closing_the_machine_cancels_its_reads(machine):
    read = machine.begin_long_read(words("LRANGE list 0 -1"), 2)
    machine.close()
    read.run(lambda: False)
    machine.end_long_read(read)
    assert read.reply is None


def test_sort_that_stores_is_not_a_read(machine):
    assert machine.read([words("SORT list store copy")], 2) == [b"-ERR 'sort' is not a read\r\n"]
