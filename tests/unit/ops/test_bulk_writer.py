"""The bulk writer against an in-memory cluster: equality, atomic replacement, and nodes that stop."""

from collections import deque
from contextlib import closing, nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
import redis
from tests.support.local_source import LocalSource
from tests.support.memory_client import OK, Client, started
from tests.support.memory_connections import MemoryConnections

from comity.ops.follow.follower import Follower
from comity.ops.follow.source import Changes
from comity.ops.restore import differences, live_target
from comity.ops.transfer import equality, payloads, target_limits
from comity.ops.transfer import target as target_module
from comity.ops.transfer.target import Target
from comity.store.types import element_transfer
from comity.store.types.registry import TYPE_BY_NAME

pytestmark = pytest.mark.slow
LATER_MS = 1 << 42
NUMBERS = " ".join(map(str, range(60)))
VALUES = {
    "string": ("SET @ value", ["APPEND @ x", f"PEXPIREAT @ {LATER_MS}", "DEL @", "DEL @; SADD @ value"]),
    "hash": (
        f"HSET @ {NUMBERS}; HPEXPIREAT @ {LATER_MS} FIELDS 1 2",
        ["HSET @ 0 x", "HPERSIST @ FIELDS 1 2", f"HPEXPIREAT @ {LATER_MS + 1} FIELDS 1 2"],
    ),
    "list": (f"RPUSH @ {NUMBERS}", ["LMOVE @ @ LEFT RIGHT"]),
    "set": (f"SADD @ {NUMBERS}", ["SREM @ 1", f"DEL @; RPUSH @ {NUMBERS}"]),
    "zset": (f"ZADD @ {NUMBERS} -inf low", ["ZINCRBY @ 1e-9 1"]),
    "stream": (
        "".join(f"XADD @ {number}-1 f v; " for number in range(1, 7))
        + "XGROUP CREATE @ g 0; XGROUP CREATECONSUMER @ g idle; XREADGROUP GROUP g c COUNT 4 STREAMS @ >; "
        "XTRIM @ MINID 2; XDEL @ 3-1",
        [
            *("XADD @ 9-1 f v", "XDEL @ 2-1", "XSETID @ 9-1", "XSETID @ 6-1 ENTRIESADDED 9"),
            *("XGROUP CREATE @ h 0", "XGROUP DESTROY @ g", "XGROUP DELCONSUMER @ g idle"),
            *("XGROUP SETID @ g 5-1 ENTRIESREAD 4", "XGROUP SETID @ g 4-1 ENTRIESREAD 2"),
            *("XACK @ g 1-1", "XACK @ g 3-1", "XCLAIM @ g idle 0 2-1 JUSTID", "XCLAIM @ g c 0 2-1"),
        ],
    ),
    "MBbloom--": (f"BF.MADD @ {NUMBERS}", ["BF.ADD @ more"]),
    "ReJSON-RL": ('JSON.SET @ $ {"a":1,"b":2}', ["JSON.SET @ $.a 1.0", 'JSON.SET @ $ {"b":2,"a":1}']),
    "revmap": (
        "REV.GRANT @ 60 ID 7; REV.GRANT @ 60 ID 8; REV.PUT @ a 0; REV.PUT @ a 1; REV.PUT @ b 2 LEASE 7",
        [
            *("REV.PUT @ a 1", "REV.PUT @ c 1", "REV.DELETE @ a", "REV.GRANT @ 60", "REV.REVOKE @ 8"),
            *("REV.REVOKE @ 8; REV.GRANT @ 61 ID 8", "DEL @"),
        ],
    ),
}
"""For each type, the commands that write a value at the key `@`, and those that each make it unequal."""


def run(execute, commands, key):
    for command in commands.replace("@", key).split(";"):
        execute(command.split())


@pytest.fixture
def source(tmp_path):
    with closing(LocalSource(tmp_path / "copy")) as opened:
        yield opened


@pytest.fixture
def small_parts(monkeypatch):
    monkeypatch.setattr(target_module, "BATCH_BYTES", 60)
    monkeypatch.setattr(payloads, "MAX_RUN_VALUE_BYTES", 300)
    monkeypatch.setattr(element_transfer, "CHUNK_ELEMENTS", 10)


def connected(cluster, **options):
    return closing(Target([{"host": "host", "port": node} for node in sorted(cluster.hosts)], **options))


def following(cluster):
    return connected(cluster, waiting=lambda _: None)


@pytest.mark.parametrize("whole_bytes", [0, 1 << 20], ids=["in pages", "whole"])
@pytest.mark.parametrize("name", TYPE_BY_NAME)
def test_copy_is_equal_until_anything_in_it_changes(monkeypatch, source, name, whole_bytes):
    monkeypatch.setattr(equality, "MAX_WHOLE_BYTES", whole_bytes)
    MemoryConnections(cluster := started(1), monkeypatch)
    run(lambda words: source.write(*words), VALUES[name][0], "key")
    cell = source.store.database(0).cell(b"key")
    with following(cluster) as target:
        for change in VALUES[name][1]:
            target.put_cell(0, b"key", cell)
            assert target.holds_cells(0, [(b"key", cell)]) == [True]
            run(Client(cluster), change, "key")
            assert target.holds_cells(0, [(b"key", cell)]) == [False], change


@pytest.mark.soak_after_first
@pytest.mark.parametrize("mode", ["gossip", "paxos"])
def test_collections_are_compared_in_leaderless_keyspaces(monkeypatch, source, mode):
    MemoryConnections(cluster := started(1), monkeypatch)
    assert Client(cluster)(f"KEYSPACE CREATE k REPLICATION {mode}") == OK
    for command in ("HSET k:h a b", "SADD k:s a", "ZADD k:z 1 a", "SET k:v 1"):
        source.write(*command.split())
    cells = list(source.store.database(0).cells())
    with following(cluster) as target:
        for each in cells:
            target.put_cell(0, *each)
        assert all(target.holds_cells(0, cells))
        Client(cluster).pipeline("HSET k:h a c", "SADD k:s b", "ZADD k:z 2 a", "INCR k:v")
        assert not any(target.holds_cells(0, cells))


@pytest.mark.parametrize("expires_ms", [0, LATER_MS])
@pytest.mark.parametrize("layout", ["SHARDS 4", "PARTITION range", "REPLICATION chain"])
def test_clients_never_see_part_of_a_value_that_a_follower_replaces(
    monkeypatch, small_parts, layout, expires_ms
):
    connections = MemoryConnections(cluster := started(1), monkeypatch)
    client, seen = Client(cluster), set()
    assert client(f"KEYSPACE CREATE k {layout}") == client("FT.CREATE i PREFIX 1 k: SCHEMA t TAG") == OK
    client("HSET k:h t old")
    cluster.run(500)

    def look(_node, _commands):
        length, keys, found = client.pipeline("HLEN k:h", "KEYS *", "FT.SEARCH i * NOCONTENT")
        assert (keys, found) == ([b"k:h"], [1, b"k:h"])
        seen.add(length)

    with following(cluster) as target:
        connections.on_send = look
        target.put_commands(0, b"k:h", expires_ms, [(b"HSET", b"k:h", b"%020d" % n, b"v") for n in range(9)])
        assert target.call(0, b"PEXPIRETIME", b"k:h") == (expires_ms or -1)
    assert seen == {1, 9}


@pytest.mark.parametrize("before", [b"%060d" % 2, b"EXEC"], ids=["a part", "the rename"])
def test_unfinished_value_that_vanishes_is_written_again(monkeypatch, small_parts, before):
    connections = MemoryConnections(cluster := started(1), monkeypatch)
    words = [b"%060d" % number for number in range(4)]

    def flush(_node, commands):
        if any(before in each for each in commands):
            connections.on_send = None
            assert Client(cluster)("FLUSHALL") == OK

    with following(cluster) as target:
        connections.on_send = flush
        target.put_commands(0, b"list", 0, ((b"RPUSH", b"list", word) for word in words))
    assert connections.on_send is None
    assert Client(cluster)("LRANGE list 0 -1") == words


@pytest.mark.parametrize("denied", ["-client", "-rename", "-multi"])
def test_user_without_a_permission_for_fencing_or_renaming_can_still_write(monkeypatch, denied):
    MemoryConnections(cluster := started(1), monkeypatch)
    assert Client(cluster)(f"ACL SETUSER default {denied}") == OK
    with following(cluster) as target:
        target.put_commands(0, b"list", 0, [(b"RPUSH", b"list", b"a")])
        assert target.call(0, b"LRANGE", b"list", b"0", b"-1") == [b"a"]


@pytest.mark.parametrize("mode", ["paxos", "primary-backup OPTION mode async"])
def test_keyspace_whose_mode_the_writer_does_not_know_is_written(monkeypatch, mode):
    MemoryConnections(cluster := started(1), monkeypatch)
    with following(cluster) as target:
        assert Client(cluster)(f"KEYSPACE CREATE k REPLICATION {mode}") == OK
        target.put_commands(0, b"k:list", 0, [(b"RPUSH", b"k:list", b"a")])
        assert target.call(0, b"LRANGE", b"k:list", b"0", b"-1") == [b"a"]


def test_dry_run_does_not_delete_a_key_that_has_vanished_from_the_source(monkeypatch):
    MemoryConnections(cluster := started(1), monkeypatch)
    assert Client(cluster)("SET key kept") == OK
    with connected(cluster, dry_run=True) as target:
        target.put_commands(0, b"key", 0, [])
        assert target.call(0, b"GET", b"key") == b"kept"


def importing(cluster, source, _monkeypatch):
    with connected(cluster) as target:
        for key, cell in source.store.database(0).cells():  # A file or a server can be read only once.
            target.put_commands(0, key, 0, target_module.type_of(cell[0]).rebuild(key, cell[0]))
        target.verify()
        assert target.report.is_complete


def restoring(cluster, source, monkeypatch):
    monkeypatch.setattr(live_target, "restored_cells", lambda *_: source.store.database(0).cells())
    with connected(cluster, databases={0: 0}, restoring=True) as target:
        image = SimpleNamespace(count_keys=len)
        live_target.LiveTarget("", "", 0)._copy(target, image, "", lambda _: nullcontext(max))


def undoing(cluster, source, _monkeypatch):
    with connected(cluster, databases={0: 0}, restoring=True) as target:
        assert b"short" in set(differences.live_keys(target, b""))
        deque(differences.write(target, differences.differing(target, source.store.database(0).cells())))


def standing_by(cluster, source, monkeypatch):
    monkeypatch.setattr("comity.ops.follow.sender.SMALL_VALUE_BYTES", 60)
    with following(cluster) as target:
        source.changes = Changes(everything=True)
        Follower(source, target).turn(0)
        target.flush()
        assert target.report.is_complete


@pytest.mark.parametrize("command", [importing, restoring, undoing, standing_by])
def test_bulk_write_finishes_whenever_its_node_stops(monkeypatch, source, small_parts, command):
    """The lost request reaches the cluster after everything else, as it can from a node that was frozen."""
    run(lambda words: source.write(*words), f"RPUSH long {NUMBERS}; RPUSH short a b; SET string v", "")
    connections = MemoryConnections(cluster := started(3), monkeypatch)
    client = Client(cluster, 2)

    def stop(requests, step, node, commands):
        if node == 1 and (requests or commands[0][0] in (b"SCAN", b"CLIENT", b"SET", b"DEL", b"RESTORE")):
            requests.append(commands)
            if len(requests) == step:
                connections.stopped.add(1)

    for step in range(1, 100):
        client.pipeline("DEL long short string", "RPUSH short old")
        connections.stopped, connections.on_send = set(), partial(stop, requests := [], step)
        command(cluster, source, monkeypatch)
        if not connections.stopped:
            break
        Client(cluster, 1).pipeline(*requests[step - 1])
        found = client.pipeline("LRANGE long 0 -1", "LRANGE short 0 -1", "GET string", "DBSIZE", "TTL long")
        assert found == [NUMBERS.encode().split(), [b"a", b"b"], b"v", 3, -1], requests[step - 1]
    assert 4 < step < 99


def test_restore_fails_if_a_key_is_rejected(monkeypatch, source):
    MemoryConnections(cluster := started(1), monkeypatch)
    source.write("SET", "denied", 1)
    assert Client(cluster)("ACL SETUSER default resetkeys ~a") == OK
    with pytest.raises(redis.ResponseError, match="'denied' was rejected"):
        restoring(cluster, source, monkeypatch)


def test_restore_fails_if_its_keys_are_evicted(monkeypatch, source):
    connections = MemoryConnections(cluster := started(1), monkeypatch)
    connections.on_send = lambda *_: cluster.run(100)
    for number in range(40):
        source.write("SET", number, "x" * 50_000)
    assert Client(cluster)("CONFIG SET maxmemory 1mb maxmemory-policy allkeys-lru") == OK
    with pytest.raises(live_target.BackupError, match="evicted"):
        restoring(cluster, source, monkeypatch)


@pytest.mark.parametrize("replica", [1, 2], ids=["local", "proxied"])
def test_only_a_restore_may_exceed_the_size_limit_of_a_gossip_set(monkeypatch, source, small_parts, replica):
    monkeypatch.setattr("comity.store.crdt.elements.MAX_COLLECTION_BYTES", 1000)
    monkeypatch.setitem(target_limits.MAX_VALUE_BYTES_BY_MODE, "gossip", 1000)
    MemoryConnections(cluster := started(2), monkeypatch)
    client = Client(cluster)
    assert client(f"KEYSPACE CREATE k REPLICATION gossip REPLICAS 1 NODES {replica}") == OK
    source.write("SADD", "k:s", *NUMBERS.split())
    with connected(cluster) as target:
        target.put_cell(0, b"k:s", source.store.database(0).cell(b"k:s"))
        target.flush()
        assert [key for _, key, _ in target.report.rejections()] == [b"k:s"]
    restoring(cluster, source, monkeypatch)
    assert client("SCARD k:s") == 60
    assert "would exceed" in str(client("SADD k:s more"))


@pytest.mark.ci_cases("paxos")
@pytest.mark.parametrize("mode", ["gossip", "paxos"])
def test_value_that_is_too_large_leaves_the_old_one_alone(monkeypatch, mode):
    monkeypatch.setitem(target_limits.MAX_VALUE_BYTES_BY_MODE, mode, 1000)
    monkeypatch.setattr(target_module, "BATCH_BYTES", 100)
    MemoryConnections(cluster := started(1), monkeypatch)
    client = Client(cluster)
    assert client(f"KEYSPACE CREATE k REPLICATION {mode}") == OK
    assert client("SADD k:s old") == 1
    with connected(cluster) as target:
        target.put_commands(0, b"k:s", 0, [(b"SADD", b"k:s", b"%050d" % number) for number in range(40)])
        target.flush()
        assert [key for _, key, _ in target.report.rejections()] == [b"k:s"]
    assert client("SMEMBERS k:s") == [b"old"]
