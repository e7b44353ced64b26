"""Long scripts run in slices to completion, can be killed, and are not starved by other writes."""

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.node.txn.lua import long_scripts
from comity.store.scripts.lua import LONG_SCRIPT_LIMITS, SHORT_SCRIPT_LIMITS

OK = b"+OK\r\n"
FOREVER = "redis.call('SET', KEYS[1], 1) while true do pcall(function() while true do end end) end"
SLOW_INCREMENT = """
local before = redis.call('GET', KEYS[1]) or 0
for _ = 1, 4e6 do end
redis.call('SET', KEYS[1], before + 1000000)
return 1
"""


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch):
    """End slices by work alone, so that each millisecond of virtual time runs the same small part."""
    limits = LONG_SCRIPT_LIMITS._replace(slice_work=50_000, slice_seconds=60)
    monkeypatch.setattr(long_scripts, "LONG_SCRIPT_LIMITS", limits)


@pytest.fixture
def cluster():
    return settled_cluster(Cluster(3))


def start(cluster, node, *commands):
    client = cluster.connect(node)
    cluster.send(node, client, *commands)
    return client


def reply_of(cluster, node, client, each_millisecond=lambda: None):
    for _ in range(3000):
        if reply := cluster.received(node, client):
            return reply
        each_millisecond()
        cluster.run(1)
    raise AssertionError("no reply")


def create_keyspace(cluster, name, replicas=3):
    create = ("KEYSPACE", "CREATE", name, "REPLICATION", "raft", "REPLICAS", replicas)
    assert cluster.call(1, create, within_ms=5000) == OK
    cluster.run(1500)


@pytest.mark.slow
def test_long_script_commits_once_while_its_node_serves_other_clients(cluster):
    client = start(cluster, 1, ("EVAL", "for n = 1, 4000 do redis.call('RPUSH', 'l', n) end return 1", 0))
    cluster.run(5)
    assert cluster.call(1, ("SET", "other", 1)) == OK
    assert cluster.call(1, ("LLEN", "l")) == b":0\r\n"
    assert reply_of(cluster, 1, client) == b":1\r\n"
    assert {cluster.call(node, ("LLEN", "l")) for node in (1, 2, 3)} == {b":4000\r\n"}


@pytest.mark.slow
def test_long_script_delays_only_the_scripts_on_its_keys_and_those_behind_them(cluster):
    increment = "return redis.call('INCR', KEYS[1] or 'other')"
    client = start(cluster, 1, ("EVAL", SLOW_INCREMENT, 1, "n"), ("EVAL", increment, 1, "own"))
    cluster.run(5)
    waiting = start(cluster, 1, ("EVAL", increment, 1, "n"), ("EVAL", increment, 1, "behind"))
    second = start(cluster, 1, ("EVAL", SLOW_INCREMENT, 1, "m"))
    assert cluster.call(1, ("EVAL", increment, 1, "other")) == b":1\r\n"
    assert cluster.call(1, ("EVAL", increment, 0)) == b":2\r\n"
    assert cluster.call(1, ("EXISTS", "n", "m", "own", "behind")) == b":0\r\n"
    cluster.run(400)
    replies = [cluster.received(1, each) for each in (client, waiting, second)]
    assert replies == [b":1\r\n:1\r\n", b":1000001\r\n:1\r\n", b":1\r\n"]


def test_long_script_in_a_transaction_commits_with_the_other_commands(cluster):
    client = start(cluster, 2, ("MULTI",), ("INCR", "n"), ("EVAL", SLOW_INCREMENT, 1, "n"), ("INCR", "n"))
    cluster.received(2, client)
    cluster.send(2, client, ("EXEC",))
    assert reply_of(cluster, 2, client) == b"*3\r\n:1\r\n:1\r\n:1000002\r\n"


def test_reply_too_large_for_a_short_script_is_read_by_a_long_one(cluster):
    cluster.call(1, ("SETRANGE", "big", SHORT_SCRIPT_LIMITS.reply_bytes, "x"))
    client = start(cluster, 1, ("EVAL", "return #redis.pcall('GET', 'big')", 0))
    assert reply_of(cluster, 1, client) == b":%d\r\n" % (SHORT_SCRIPT_LIMITS.reply_bytes + 1)


def test_busy_script_aborts_transactions_while_they_are_queued_or_executed(cluster):
    assert cluster.call(1, ("CONFIG", "SET", "busy-reply-threshold", 20)) == OK
    executing, queueing = (start(cluster, 1, ("MULTI",), ("INCR", "k")) for _ in range(2))
    start(cluster, 1, ("EVAL", FOREVER, 1, "k"))
    cluster.run(40)
    cluster.send(1, executing, ("EXEC",))
    cluster.send(1, queueing, ("INCR", "k"))
    assert cluster.call(1, ("SCRIPT", "KILL")) == OK
    cluster.run(20)
    cluster.send(1, queueing, ("EXEC",))
    cluster.run(20)
    assert b"-EXECABORT Transaction discarded because of: BUSY" in cluster.received(1, executing)
    busy, aborted = cluster.received(1, queueing).splitlines()[2:]
    assert (busy[:5], aborted[:10]) == (b"-BUSY", b"-EXECABORT")
    assert cluster.call(1, ("EXISTS", "k")) == b":0\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["busy-reply-threshold", "lua-time-limit"])
def test_busy_script_rejects_its_shard_only_and_is_killed_without_effect(cluster, setting):
    create_keyspace(cluster, "q")
    assert cluster.call(1, ("CONFIG", "SET", setting, 20)) == OK
    assert cluster.call(1, ("CONFIG", "GET", "lua-time-limit")).endswith(b"$2\r\n20\r\n")
    assert cluster.call(1, ("SCRIPT", "KILL")).startswith(b"-NOTBUSY")
    client = start(cluster, 1, ("EVAL", FOREVER, 1, "k"))
    waiting = start(cluster, 1, ("EVAL", "return 1", 1, "k"))
    assert cluster.call(1, ("PING",)) == b"+PONG\r\n"
    cluster.run(30)
    assert cluster.received(1, waiting).startswith(b"-BUSY")
    for command in (("PING",), ("GET", "k"), ("SET", "k", 2), ("FUNCTION", "KILL")):
        assert cluster.call(1, command).startswith(b"-BUSY")
    assert cluster.call(1, ("SET", "q:k", 1)) == OK
    assert cluster.call(1, ("EVAL", "return 1", 1, "q:k")) == b":1\r\n"
    assert cluster.call(1, ("CONFIG", "SET", "timeout", 1000)) == OK
    assert cluster.call(1, ("SCRIPT", "KILL")) == OK
    assert reply_of(cluster, 1, client).startswith(b"-ERR Script killed by user with SCRIPT KILL")
    assert cluster.call(1, ("EXISTS", "k")) == b":0\r\n"


def test_function_is_listed_while_it_runs_and_is_killed_from_another_node(cluster):
    library = f"#!lua name=lib\nredis.register_function('spin', function(KEYS) {FOREVER} end)"
    assert cluster.call(1, ("FUNCTION", "LOAD", library)) == b"$3\r\nlib\r\n"
    client = start(cluster, 1, ("FCALL", "spin", 1, "k"))
    cluster.run(5)
    assert b"$4\r\nname\r\n$4\r\nspin\r\n" in cluster.call(1, ("FUNCTION", "STATS"))
    assert cluster.call(2, ("SCRIPT", "KILL")).startswith(b"-NOTBUSY")
    assert cluster.call(2, ("FUNCTION", "KILL")) == OK
    assert reply_of(cluster, 1, client).startswith(b"-ERR Script killed by user with FUNCTION KILL")
    assert cluster.call(1, ("EXISTS", "k")) == b":0\r\n"


@pytest.mark.slow
def test_long_script_is_not_starved_by_writes_to_its_key_on_other_nodes(cluster):
    writers = [(node, cluster.connect(node)) for node in (1, 2, 3)]
    sent = []

    def write():
        for node, writer in writers:
            cluster.send(node, writer, ("INCR", "n"))
            sent.append(node)

    client = start(cluster, 2, ("EVAL", SLOW_INCREMENT, 1, "n"))
    assert reply_of(cluster, 2, client, write) == b":1\r\n"
    cluster.run(50)
    assert all(b"-" not in cluster.received(*writer) for writer in writers)
    assert cluster.call(1, ("INCRBY", "n", 0)) == b":%d\r\n" % (1000000 + len(sent))
    assert not any(host.context.script_rejections for host in cluster.hosts.values())


@pytest.mark.slow
def test_long_script_starts_again_when_a_collection_that_it_reads_changes(cluster):
    cluster.call(1, ("RPUSH", "l", *range(1000)))
    text = (
        "local n = redis.call('LLEN', 'l') for _ = 1, 4e6 do end return n - #redis.call('LRANGE', 'l', 0, -1)"
    )
    client = start(cluster, 1, ("EVAL", f"assert((function() {text} end)() == 0) return 1", 0))
    cluster.run(10)
    assert cluster.call(2, ("LTRIM", "l", 0, 9)) == OK
    assert reply_of(cluster, 1, client) == b":1\r\n"


def test_hold_of_a_crashed_node_lapses(cluster):
    node = cluster.elect() % 3 + 1
    other = node % 3 + 1
    start(cluster, node, ("EVAL", SLOW_INCREMENT, 1, "n"))
    cluster.run(10)
    cluster.call(other, ("INCR", "n"))
    for _ in range(500):
        if cluster.hosts[other].context.script_rejections:
            break
        cluster.run(1)
    cluster.kill(node)
    writer = start(cluster, other, ("INCR", "n"))
    cluster.run(100)
    assert cluster.received(other, writer) == b""
    assert reply_of(cluster, other, writer) == b":2\r\n"


@pytest.mark.slow
def test_long_script_across_keyspaces_commits_in_both(cluster):
    create_keyspace(cluster, "q")
    text = "redis.call('INCR', KEYS[2])" + SLOW_INCREMENT
    assert reply_of(cluster, 1, start(cluster, 1, ("EVAL", text, 2, "n", "q:n"))) == b":1\r\n"
    assert cluster.call(2, ("MGET", "n", "q:n")) == b"*2\r\n$7\r\n1000000\r\n$1\r\n1\r\n"


@pytest.mark.slow
def test_proxied_long_script_outlasts_the_request_deadline(monkeypatch):
    limits = LONG_SCRIPT_LIMITS._replace(slice_work=1000, slice_seconds=60)
    monkeypatch.setattr(long_scripts, "LONG_SCRIPT_LIMITS", limits)
    cluster = settled_cluster(Cluster(4))
    create_keyspace(cluster, "q")
    assert cluster.call(1, ("CONFIG", "SET", "lua-time-limit", 0)) == OK
    node = next(node for node, host in cluster.hosts.items() if host.router.proxies)
    client = start(
        cluster, node, ("EVAL", "for _ = 1, 6e6 do end return redis.call('INCR', KEYS[1])", 1, "q:n")
    )
    cluster.run(5500)
    assert cluster.received(node, client) == b""
    assert reply_of(cluster, node, client) == b":1\r\n"


@pytest.mark.slow
def test_transaction_of_many_short_scripts_runs_in_slices(cluster):
    client = start(cluster, 1, ("MULTI",), *[("EVAL", "return redis.call('INCR', 'n')", 0)] * 1500)
    cluster.run(5)
    cluster.received(1, client)
    cluster.send(1, client, ("EXEC",))
    assert cluster.call(1, ("GET", "n")) == b"$-1\r\n"
    assert reply_of(cluster, 1, client) == b"*1500\r\n" + b"".join(b":%d\r\n" % n for n in range(1, 1501))


@pytest.mark.slow
def test_all_nodes_extend_their_timeouts_before_many_writes_are_committed(cluster):
    start(cluster, 1, ("EVAL", "for n = 1, 1e5 do redis.call('SET', 'k', n) end", 0))
    cluster.run(800)  # About 40,000 writes.
    assert all(host.context.timeout_extension.ns > 3_000_000_000 for host in cluster.hosts.values())
    assert cluster.call(1, ("SCRIPT", "KILL")) == OK
    cluster.run(5)


def test_long_array_is_passed_to_a_script_in_slices(cluster):
    cluster.call(1, ("RPUSH", "l", *range(6000)))
    client = start(cluster, 1, ("EVAL", "local l = redis.call('LRANGE', 'l', 0, -1) return #l + l[6000]", 0))
    cluster.run(10)
    assert cluster.received(1, client) == b""
    assert reply_of(cluster, 1, client) == b":11999\r\n"


@pytest.mark.slow
def test_long_result_is_encoded_in_slices_and_its_writes_commit_once(cluster):
    text = "redis.call('INCR', 'n') local l = {} for n = 1, 20000 do l[n] = n end return l"
    client = start(cluster, 1, ("EVAL", text, 0))
    assert cluster.received(1, client) == b""
    assert reply_of(cluster, 1, client) == b"*20000\r\n" + b"".join(b":%d\r\n" % n for n in range(1, 20001))
    assert cluster.call(2, ("GET", "n")) == b"$1\r\n1\r\n"
