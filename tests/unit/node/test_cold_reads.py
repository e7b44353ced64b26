"""Uncached records come from a slow disk on other threads, and the replies are those of a fast disk."""

import gc

import pytest
from tests.support.slow_disk import SlowDiskCluster

from comity.node.groups.log import victims
from comity.node.runtime import disk_reads
from comity.store.engines.memory import MemoryEngine
from comity.store.errors import EngineError, Uncached

KEYS = [f"k:{n}" for n in range(200)]
MEMBERS = [f"m{n}" for n in range(1500)]
STRINGS = [("SET", key, key * 40) for key in KEYS]
MSET = ("MSET", *[word for key in KEYS for word in (key, "new")])
ZSET = [("ZADD", "z", *[word for pair in enumerate(MEMBERS) for word in pair])]
INDEX = [("FT.CREATE", "i", "PREFIX", 1, "k:", "SCHEMA", "t", "TAG")]
DOCUMENTS = [("HSET", key, "t", f"all,a{n},b{n}") for n, key in enumerate(KEYS)]
SHARDS = [("KEYSPACE", "CREATE", "k", "SHARDS", 3)]
SUM = "local n = 0 for i = 0, ARGV[1] do n = n + #redis.pcall('GET', 'k:' .. i) end return n"
APPEND = "return redis.call('APPEND', KEYS[1], 'x')"
TRANSACTION = [("WATCH", *KEYS[:50]), ("MULTI",), *[("APPEND", key, "x") for key in KEYS], ("EXEC",)]

CASES = {
    "mget": ([], STRINGS, [("MGET", *KEYS)]),
    "partly cached": ([], STRINGS, [("MGET", *KEYS[-15:]), ("PING",), MSET]),
    "pipeline": ([], STRINGS, [("GET", key) for key in KEYS]),
    "mixed pipeline": ([], STRINGS, [each for key in KEYS for each in (("GET", key), ("APPEND", key, "x"))]),
    "sets": ([], STRINGS, STRINGS),
    "once": ([], STRINGS, [("CLIENT", "ONCE", "me", 1, "DEL", *KEYS)]),
    "multi": ([], STRINGS, TRANSACTION),
    "cross-shard": (SHARDS, STRINGS, TRANSACTION),
    "cross-shard mget": (SHARDS, STRINGS, [("MGET", *KEYS), MSET]),
    "cross-shard script": (SHARDS, STRINGS, [("EVAL", SUM, 50, *KEYS[:50], 49)]),
    "range": ([], ZSET, [("ZRANGE", "z", 0, -1)]),
    "members": ([], ZSET, [("ZMSCORE", "z", *MEMBERS[::20])]),
    "row writes": ([], ZSET, [("ZINCRBY", "z", 700, member) for member in MEMBERS[::100]]),
    "long write": ([], ZSET, [("ZREM", "z", *MEMBERS[::20]), ("ZCARD", "z")]),
    "sort": ([], [*STRINGS, ("RPUSH", "l", *range(100))], [("SORT", "l", "GET", "k:*", "STORE", "d")]),
    "scripts": ([], STRINGS, [("EVAL", APPEND, 1, key) for key in KEYS]),
    "undeclared keys": ([], STRINGS, [("EVAL", SUM, 0, 20)]),
    "long script": ([], STRINGS, [("EVAL", SUM, 0, 199)]),
    "script on rows": ([], ZSET, [("EVAL", "return redis.call('ZINCRBY', KEYS[1], 900, 'm7')", 1, "z")]),
    "search": (INDEX, DOCUMENTS, [("FT.SEARCH", "i", "@t:{all}", "LIMIT", 0, 50)]),
    "indexing": (INDEX, DOCUMENTS, [("HSET", key, "t", "other") for key in KEYS[::20]]),
    **{
        mode: (
            [("KEYSPACE", "CREATE", "k", "REPLICATION", mode)],
            STRINGS,
            [*[("GET", key) for key in KEYS[:100]], *STRINGS[100:]],
        )
        for mode in ("chain", "quorum", "paxos", "gossip")
    },
}


def filled(setup: list, data: list, count: int = 3) -> SlowDiskCluster:
    cluster = SlowDiskCluster(count)
    for command in setup:
        assert cluster.complete(command) == b"+OK\r\n"
        cluster.run(2000)
    assert b"-" not in cluster.complete(*data)
    return cluster


def cold_node() -> SlowDiskCluster:
    cluster = filled([], STRINGS + ZSET, 1)
    cluster.make_cold()
    cluster.pause_loop_reads()
    return cluster


@pytest.mark.slow_after_first
@pytest.mark.parametrize("case", CASES)
def test_cold_commands_do_not_read_on_the_loop(case: str) -> None:
    setup, data, commands = CASES[case]
    expected = filled(setup, data).complete(*commands)
    assert not expected.startswith(b"-")
    cluster = filled(setup, data)
    cluster.make_cold()
    cluster.pause_loop_reads()
    gc.disable()
    try:
        assert cluster.complete(*commands) == expected
        # An exception in a reference cycle would keep its requests until a collection.
        assert not any(isinstance(each, Uncached) for each in gc.get_objects(0))
    finally:
        gc.enable()
    assert cluster.loop_reads <= (case == "gossip")  # It looks up one record of its own.
    for host in cluster.hosts.values():
        for replica in host.router.replicas.values():
            reader = (replica.machine.cache if replica.keyed else replica.machine.context).rows.reader
            assert reader.fetched == reader.hold_counts == reader.reading == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [("MGET", *KEYS), MSET, ("ZUNIONSTORE", "y", 1, "z")], ids=["read", "write", "rows"]
)
def test_a_slow_disk_is_noticed_within_the_first_command(command: tuple) -> None:
    cluster = filled([], STRINGS + ZSET)
    cluster.make_cold()
    assert not cluster.complete(command).startswith(b"-")
    assert 0 < cluster.loop_reads < 20


def test_a_fast_disk_needs_no_thread() -> None:
    cluster = filled([], STRINGS, 1)
    cluster.make_cold()
    cluster.disks[1].is_slow = False
    assert cluster.call(1, ("EXISTS", *KEYS)) == b":200\r\n"
    assert not cluster.tasks


def test_expired_keys_are_fetched_before_they_are_deleted() -> None:
    cluster = filled([], [(*command, "PX", 1000) for command in STRINGS])
    cluster.make_cold()
    cluster.pause_loop_reads()
    cluster.run(1000)
    cluster.complete()
    assert [host.default.machine.context.keys for host in cluster.hosts.values()] == [0, 0, 0]
    assert cluster.loop_reads == 0


@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-ttl"])
def test_evicted_keys_are_fetched_before_they_are_deleted(
    policy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(victims, "SAMPLE_KEYS", 4)  # The samples then miss most keys with a TTL.
    cluster = filled([], STRINGS + [("EXPIRE", key, 1000) for key in KEYS[:12]])
    cluster.make_cold()
    cluster.pause_loop_reads()
    size = cluster.hosts[1].default.size_bytes()
    cluster.complete(("CONFIG", "SET", "maxmemory-policy", policy, "maxmemory", size - 3000))
    assert all(host.default.size_bytes() <= size - 3000 for host in cluster.hosts.values())
    assert cluster.loop_reads == 0


def test_a_large_read_leaves_threads_to_other_clients() -> None:
    cluster = cold_node()
    large = cluster.begin(("MGET", *KEYS[1:]))
    assert len(cluster.tasks) == disk_reads.MAX_THREADS_PER_FETCH
    cluster.tasks.clear()  # They never finish.
    assert cluster.complete(("STRLEN", KEYS[0]), ("SET", KEYS[1], "v")) == b":120\r\n+OK\r\n"
    assert not cluster.received(1, large)


def test_a_read_waits_for_a_committed_entry_whose_records_are_being_fetched() -> None:
    cluster = cold_node()
    cluster.complete(("SET", "hot", "old"))
    cluster.begin(("MSET", "hot", "new", KEYS[0], "v"))
    cluster.run(20)
    reader = cluster.begin(("GET", "hot"))
    cluster.run(20)
    assert not cluster.received(1, reader)
    cluster.complete()
    assert cluster.received(1, reader) == b"$3\r\nnew\r\n"


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("read", "write", "reply"),
    [
        (("GET", "k:0"), ("SET", "k:0", "v"), b"$1\r\nv\r\n"),
        (("GET", "k:0"), ("DEL", "k:0"), b"$-1\r\n"),
        (("GET", "k:0"), ("FLUSHDB",), b"$-1\r\n"),
        (("GET", "k:0"), ("SWAPDB", 0, 1), b"$-1\r\n"),
        (("ZSCORE", "z", "m7"), ("ZADD", "z", 1, "m7"), b"$1\r\n1\r\n"),
    ],
)
def test_a_record_fetched_before_a_write_is_not_used_after_it(
    read: tuple, write: tuple, reply: bytes
) -> None:
    cluster = cold_node()
    cluster.complete(("ZCARD", "z"))
    early = cluster.begin(read)
    late_tasks, cluster.tasks = cluster.tasks, []
    assert late_tasks
    cluster.complete(write)
    cluster.make_cold()
    cluster.tasks += late_tasks
    cluster.complete()
    assert cluster.received(1, early) == cluster.complete(read) == reply


@pytest.mark.slow
def test_a_write_does_not_time_out_while_its_records_keep_arriving(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_reads, "READER_THREADS", 1)
    cluster = cold_node()
    writer = cluster.begin(MSET)
    for _ in range(30):
        cluster.run(1000)
        cluster.finish_tasks()
    assert cluster.received(1, writer) == b"+OK\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("command", [("LRANGE", "l", 0, -1), ("LREM", "l", 0, "x")], ids=["read", "write"])
def test_the_rows_of_a_long_command_are_read_in_parallel(command: tuple) -> None:
    cluster = filled([], [("RPUSH", "l", *range(12_000))], 1)
    expected = cluster.complete(command)
    cluster.make_cold()
    cluster.pause_loop_reads()
    cluster.disks[1].view = MemoryEngine().view  # A view would read them one by one.
    assert cluster.complete(command) == expected
    assert cluster.loop_reads == 0


def test_one_run_of_a_script_finds_many_undeclared_keys() -> None:
    cluster = cold_node()
    script = "for i = 0, 9 do redis.call('SETNX', 'k:' .. i, 'x') end return redis.call('STRLEN', 'k:9')"
    client = cluster.begin(("EVAL", script, 0))
    assert len(cluster.tasks) == 10
    cluster.complete()
    assert cluster.received(1, client) == b":120\r\n"


def test_damage_that_a_thread_finds_is_raised_on_the_loop() -> None:
    cluster = cold_node()
    cluster.disks[1].is_damaged = True
    cluster.begin(("GET", KEYS[0]))
    with pytest.raises(EngineError, match="bad block"):
        cluster.finish_tasks()
