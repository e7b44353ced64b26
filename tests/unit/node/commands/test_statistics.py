"""INFO, MEMORY and CONFIG RESETSTAT report what the node's clients have done."""

import os

import pytest
from tests.support.info import info, replies
from tests.support.memory_client import started
from tests.support.memory_cluster import encode
from tests.support.replies import parse_replies

from comity.node.commands.memory import human_size
from comity.server.process_info import LocalProcess


@pytest.fixture
def cluster():
    return started()


def lookups(cluster, node):
    found = info(cluster, node)
    return int(found["keyspace_hits"]), int(found["keyspace_misses"])


READS = [
    (("GET", "text"), (1, 0)),
    (("GET", "none"), (0, 1)),
    (("MGET", "text", "none", "none"), (1, 2)),
    (("EXISTS", "text", "none"), (1, 1)),
    (("HGET", "hash", "none"), (1, 0)),
    (("HGET", "none", "field"), (0, 1)),
    (("HMGET", "none", *"abcdefgh"), (0, 1)),
    (("HGETALL", "hash"), (1, 0)),
    (("LRANGE", "none", 0, -1), (0, 1)),
    (("TYPE", "none"), (0, 1)),
    (("TTL", "text"), (1, 0)),
    (("SET", "other", "1"), (0, 0)),
    (("DBSIZE",), (0, 0)),
]


@pytest.mark.parametrize("protocol", [2, 3])
def test_reads_count_a_hit_or_miss_for_each_key_alone_pipelined_and_in_multi(cluster, protocol):
    replies(cluster, 1, ("SET", "text", "1"), ("HSET", "hash", "field", "a long value of a field"))
    commands = [command for command, _ in READS]
    total = tuple(map(sum, zip(*(counts for _, counts in READS), strict=True)))
    cases = [([command], counts) for command, counts in READS]
    cases += [(commands, total), ([("MULTI",), *commands, ("EXEC",)], total)]
    cases += [([("GET", "text"), ("GET", "none")] * 4, (4, 4))]
    for sent, counts in cases:
        replies(cluster, 2, ("CONFIG", "RESETSTAT"), ("HELLO", protocol), *sent)
        assert lookups(cluster, 2) == counts, sent
    assert lookups(cluster, 1) == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("options", [("REPLICATION", "quorum"), ("REPLICATION", "gossip"), ("SHARDS", 3)])
def test_reads_and_calls_count_once_in_every_kind_of_keyspace(cluster, options):
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", *options), within_ms=5000) == b"+OK\r\n"
    cluster.run(300)
    replies(cluster, 2, ("SET", "k:0", "1"))
    replies(cluster, 2, *[("GET", f"k:{number}") for number in range(6)])
    replies(cluster, 2, ("DBSIZE",))
    found = info(cluster, 2)
    assert lookups(cluster, 2) == (1, 5)
    assert found["cmdstat_get"].startswith("calls=6,")
    assert found["cmdstat_dbsize"].startswith("calls=1,")


def test_reads_that_join_a_waiting_pipeline_count_under_their_own_command(cluster):
    client = cluster.connect(2)
    for commands in ([("DBSIZE",)] * 8, [("GET", "none")] * 3):
        cluster.hosts[2].client_input.on_data(client, b"".join(map(encode, commands)))
    cluster.run(100)
    assert lookups(cluster, 2) == (0, 3)


def test_failure_in_a_pipeline_or_transaction_counts_under_its_own_command(cluster):
    replies(cluster, 1, ("SET", "text", "a"), ("LPUSH", "text", "a"), ("SET", "text", "b"))
    replies(cluster, 1, ("MULTI",), ("INCR", "text"), ("EXEC",))
    found = info(cluster, 1)
    assert found["cmdstat_set"].endswith("failed_calls=0")
    assert found["cmdstat_lpush"].endswith("failed_calls=1")
    assert found["cmdstat_incr"].endswith("failed_calls=1")
    assert (found["errorstat_WRONGTYPE"], found["total_error_replies"]) == ("count=1", "2")
    name, histogram = replies(cluster, 1, ("LATENCY", "HISTOGRAM", "lpush", "LPUSH"))[0]
    assert (name, histogram[:2]) == (b"lpush", [b"calls", 1])


def test_rates_follow_recent_traffic_and_fall_to_zero(cluster):
    cluster.run(2000)
    for _ in range(25):
        cluster.call(1, *[("PING",)] * 20)
        cluster.run(100)
    assert 180 <= int(info(cluster, 1)["instantaneous_ops_per_sec"]) <= 220
    cluster.run(2100)
    assert info(cluster, 1)["instantaneous_ops_per_sec"] == "0"


def test_resetstat_resets_counters_and_the_peak_but_not_flush_events(cluster):
    replies(cluster, 1, ("SET", "large", "x" * 100_000), ("SET", "short", "1", "PX", 5), ("GET", "none"))
    cluster.run(600)
    replies(cluster, 1, ("FLUSHALL",))
    before = info(cluster, 1)
    assert int(before["used_memory_peak"]) > 100_000 > int(before["used_memory"])
    assert before["expired_keys"] == "1"
    assert int(info(cluster, 2)["flush_events"]) > 0
    replies(cluster, 1, ("CONFIG", "RESETSTAT"))
    after = info(cluster, 1)
    assert after["used_memory_peak"] == after["used_memory"]
    assert after["flush_events"] == before["flush_events"]
    assert (after["expired_keys"], after["keyspace_misses"]) == ("0", "0")
    assert (after["total_commands_processed"], after["total_connections_received"]) == ("1", "1")
    assert int(after["total_net_input_bytes"]) < 100


def test_memory_subcommands_work_in_a_pipeline_and_a_transaction(cluster):
    usage = ("MEMORY", "USAGE", "key")
    replies(cluster, 2, ("SET", "key", "x" * 50_000))
    *sizes, stats, purged = replies(cluster, 2, *[usage] * 4, ("MEMORY", "STATS"), ("memory", "purge"))
    stats = dict(zip(stats[::2], stats[1::2], strict=True))
    assert (stats[b"keys.count"], stats[b"dataset.bytes"], purged) == (1, sizes[0], b"OK")
    size, advice = replies(cluster, 2, ("MULTI",), usage, ("MEMORY", "DOCTOR"), ("EXEC",))[-1]
    assert (size, advice[:10]) == (sizes[0], b"No memory ")
    replies(cluster, 2, ("CONFIG", "SET", "maxmemory", 60_000))
    assert b"of maxmemory" in replies(cluster, 2, ("MEMORY", "DOCTOR"))[0]
    (error,) = parse_replies(cluster.call(2, ("MEMORY", "STATS", "more")))
    assert "wrong number of arguments" in str(error)


def test_acl_rule_allows_one_subcommand_of_memory(cluster):
    replies(cluster, 1, ("ACL", "SETUSER", "bob", "on", "nopass", "+memory|doctor"))
    client = cluster.connect(1)
    replies(cluster, 1, ("AUTH", "bob", "any"), connection=client)
    advice, denial = replies(cluster, 1, ("MEMORY", "DOCTOR"), ("MEMORY", "STATS"), connection=client)
    assert (advice[:10], str(denial)[:6]) == (b"No memory ", "NOPERM")


def test_real_process_reports_its_own_figures():
    process = LocalProcess(lambda: 7001)
    assert process.server_fields()["process_id"] == os.getpid()
    assert float(process.cpu_fields()["used_cpu_user"]) > 0
    memory = process.memory_fields()
    assert memory.get("used_memory_rss", 0) < memory["total_system_memory"]
    assert memory.get("allocator_allocated", 0) <= memory.get("allocator_active", 0)
    process.release_memory()
    assert [human_size(size) for size in (0, 1023, 1536, 5 << 30)] == ["0B", "1023B", "1.50K", "5.00G"]
