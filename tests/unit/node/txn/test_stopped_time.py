"""The time of a log stands still for a script only where every node guards the expired keys."""

import pytest
from tests.support.memory_client import OK, Client, started

from comity.node.txn.lua import long_scripts
from comity.store.scripts.lua import LONG_SCRIPT_LIMITS

pytestmark = pytest.mark.slow

COUNT = (
    "local count = #redis.call('KEYS', 'k*') for _ = 1, 4e6 do end return redis.call('SET', 'count', count)"
)


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch):
    limits = LONG_SCRIPT_LIMITS._replace(slice_work=50_000, slice_seconds=60)
    monkeypatch.setattr(long_scripts, "LONG_SCRIPT_LIMITS", limits)


def sweeping(is_indexed=False):
    """Return a cluster, a follower and its client, 50 ms into the second run of a script."""
    cluster = started()
    node = cluster.elect() % 3 + 1
    if is_indexed:
        cluster.call(node, ("FT.CREATE", "index", "PREFIX", 1, "h", "SCHEMA", "name", "TAG"))
        cluster.run(500)
    start_ms = cluster.wall_ms + 50
    for number in range(40):
        cluster.call(node, ("SET", f"k{number}", 1, "PXAT", start_ms + 10 * number))
    cluster.call(node, ("HSET", "h", "name", "x"))
    cluster.call(node, ("PEXPIRE", "h", 115))
    client = cluster.connect(node)
    cluster.send(node, client, ("EVAL", COUNT, 0))
    for _ in range(300):
        if cluster.hosts[node].context.script_rejections:
            cluster.run(50)
            return cluster, node, client
        cluster.run(1)
    raise AssertionError("the script holds no writes")


def lag_ms(cluster, node):
    return cluster.wall_ms - cluster.hosts[node].default.machine.stamp_ms


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ([("MGET", "other", "@")], b"*2\r\n$-1\r\n$-1\r\n"),
        ([("PTTL", "@")], b":-2\r\n"),
        ([("MULTI",), ("GET", "@"), ("EXEC",)], b"+OK\r\n+QUEUED\r\n*1\r\n$-1\r\n"),
        ([("EVAL_RO", "return redis.call('GET', KEYS[1])", 1, "@")], b"$-1\r\n"),
    ],
)
def test_read_of_a_key_that_expires_during_the_stop_waits_and_finds_nothing(commands, expected):
    cluster, node, client = sweeping()
    assert lag_ms(cluster, node) >= 45
    state = cluster.hosts[node].default.machine.context
    key = next(key for number in range(40) if state.cell(key := b"k%d" % number))
    readers = {each: cluster.connect(each) for each in cluster.hosts}
    for each, reader in readers.items():
        cluster.send(each, reader, *[[key if word == "@" else word for word in words] for words in commands])
    cluster.run(120)
    assert cluster.received(node, client) == b"+OK\r\n"
    assert {cluster.received(each, reader) for each, reader in readers.items()} == {expected}
    assert lag_ms(cluster, node) < 25


@pytest.mark.parametrize("level", ["linearizable", "eventual"])
def test_search_waits_and_finds_no_document_that_expires_during_the_stop(level):
    cluster, node, _ = sweeping(is_indexed=True)
    _, _, expires_ms = cluster.hosts[node].default.machine.context.cell(b"h")
    assert expires_ms < cluster.wall_ms
    reader = cluster.connect(node)
    cluster.send(node, reader, ("COMITY.CONSISTENCY", level), ("FT.SEARCH", "index", "*"))
    cluster.run(120)
    assert cluster.received(node, reader) == b"+OK\r\n*1\r\n:0\r\n"


def stopped_in(mode, shards=1, is_function=False):
    """Return a cluster, a leader of a keyspace and a client of the next node, whose script has stopped the
    time of that keyspace.
    """
    cluster = started()
    admin = Client(cluster)
    assert admin(f"KEYSPACE CREATE cache REPLICATION {mode} REPLICAS 3 SHARDS {shards}") == OK
    cluster.run(500)
    replica = next(each for each in cluster.hosts[1].router.replicas.values() if "cache" in each.name)
    source = COUNT.replace("'k*'", "'cache:k*'").replace("'count'", "KEYS[1]")
    library = f"#!lua name=sweeps\nredis.register_function('count', function(KEYS) {source} end)"
    assert admin(("FUNCTION", "LOAD", library)) == b"sweeps"
    start_ms = cluster.wall_ms + 20
    admin.pipeline(*[f"SET cache:k{number} 1 PXAT {start_ms + 10 * number}" for number in range(60)])
    client = Client(cluster, replica.leader % 3 + 1)
    client.send((*(("FCALL", "count") if is_function else ("EVAL", source)), 1, "cache:count"))
    for _ in range(300):
        if replica.guards_expiry:
            cluster.run(50)
            return cluster, replica.leader, client
        cluster.run(1)
    raise AssertionError("the script does not stop the time")


@pytest.mark.soak_after_first
@pytest.mark.parametrize(("mode", "shards"), [("chain", 1), ("primary-backup", 2)])
def test_function_finishes_in_other_modes_and_no_node_shows_an_expired_key(mode, shards):
    cluster, leader, client = stopped_in(mode, shards, is_function=True)
    cells = [
        (key, cell[2])
        for replica in cluster.hosts[leader].router.replicas.values()
        for number in range(60)
        if (cell := replica.machine.context.cell(key := b"cache:k%d" % number))
    ]
    key = next(key for key, expires_ms in cells if expires_ms < cluster.wall_ms)
    readers = [Client(cluster, node) for node in cluster.hosts]
    for reader in readers:
        reader.send("COMITY.CONSISTENCY eventual", ("GET", key))
    assert client.receive(within_ms=200) == [OK]
    assert [reader.receive(2) for reader in readers] == [[OK, None]] * 3


@pytest.mark.parametrize(("shards", "kind"), [(1, "SCRIPT"), (2, "SCRIPT"), (2, "FUNCTION")])
def test_kill_at_another_node_ends_the_stop(shards, kind):
    cluster, leader, client = stopped_in("raft", shards, is_function=kind == "FUNCTION")
    other = Client(cluster, leader)
    assert other(f"{kind} KILL") == OK
    assert client.receive() == [f"ERR Script killed by user with {kind} KILL: nothing was done"]
    assert other("SET cache:count 0", within_ms=20) == OK
    assert other(f"{kind} KILL").startswith("NOTBUSY")


def test_leader_that_crashes_during_a_stop_holds_no_writes_after_the_script():
    cluster, leader, client = stopped_in("raft")
    cluster.kill(leader)
    assert client.receive() == [OK]
    assert client.pipeline("SET cache:count 0", within_ms=20) == [OK]
