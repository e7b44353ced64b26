"""Siblings and sloppy quorums, as clients see them."""

from itertools import count

import pytest
import typer
from msgspec.structs import replace
from tests.support.backup_cluster import BackupHarness
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply

from comity.backup.bootstrap import _restore_batches
from comity.backup.image import Image
from comity.backup.replay import read_restore_point
from comity.backup.salvage import _merge_keyed_replicas
from comity.backup.verify import first_difference
from comity.cli import keyspace as keyspace_cli
from comity.node.clients import session
from comity.node.groups.internal_requests import new_session, submit
from comity.ops.errors import CommandError
from comity.ops.export.snapshot import omissions, take_snapshot
from comity.ops.restore.restore import keyspace_notes
from comity.protocols.quorum import preference
from comity.replica import SeededRng
from comity.store.engines.memory import MemoryEngine

SIBLINGS = "OPTION conflicts siblings"
SLOPPY = "OPTION n 2 OPTION r 1 OPTION w 2 OPTION sloppy true"


def client(cluster, node=1):
    connection = cluster.connect(node)

    def call(text):
        cluster.send(node, connection, tuple(text.split()))
        for _ in range(2000):
            if reply := cluster.received(node, connection):
                return parse_reply(reply, encoding="utf-8")
            cluster.run(10)
        raise AssertionError(f"no reply to {text}")

    return call


def start(options, **more):
    cluster = Cluster(**more)
    cluster.elect()
    change(cluster, f"CREATE k REPLICATION quorum {options}")
    return cluster


def change(cluster, text):
    assert client(cluster)(f"KEYSPACE {text}") == "OK"
    cluster.run(2000)
    assert not cluster.hosts[1].metadata_group.catalogue.migrations


def write_concurrently(cluster, *commands):
    clients = [client(cluster) for _ in commands]
    for each, command in zip(clients, commands, strict=True):
        each(f"GET {command.split()[1]}")
    for each, command in zip(clients, commands, strict=True):
        assert each(command) in ("OK", 1)


def key_on(nodes, *first):
    return next(f"k:{at}" for at in count() if preference(b"k:%d" % at, nodes)[: len(first)] == first)


@pytest.mark.slow
@pytest.mark.ci_cases("OPTION n 1", "REPLICAS 1 PARTITION hash SHARDS 3")
@pytest.mark.parametrize("options", ["", "OPTION n 1", SLOPPY, "REPLICAS 1 PARTITION hash SHARDS 3"])
def test_write_supersedes_exactly_what_its_connection_has_read(options):
    cluster, random, keys = start(f"{options} {SIBLINGS}"), SeededRng(1, "siblings"), ["k:a", "k:b", "k:c"]
    clients = [(client(cluster, 1 + at % 3), {}) for at in range(6)]
    model = {key: [] for key in keys}
    for step in range(300):
        (call, seen), key, kind = random.pick(clients), random.pick(keys), random.below(8)
        if kind == 0:
            assert call(f"COMITY.SIBLINGS {key}") == model[key]
            seen.setdefault(key, set()).update(model[key])
        elif kind == 1:
            seen.setdefault(key, set()).add(call(f"GET {key}"))
        elif kind == 2:
            for each, value in zip(keys, call(f"MGET {' '.join(keys)}"), strict=True):
                seen.setdefault(each, set()).add(value)
        elif kind == 3:
            call(f"EXISTS {key}")
        else:
            assert call(f"SET {key} {step}") == "OK"
            model[key] = [str(step), *(each for each in model[key] if each not in seen.get(key, model[key]))]
            seen.get(key, set()).add(str(step))
    assert max(map(len, model.values())) > 2


def test_contexts_and_siblings_are_bounded(monkeypatch):
    monkeypatch.setattr(session, "MAX_CONTEXTS", 2)
    cluster = start(f"{SIBLINGS} OPTION max_siblings 2", count=1)
    call = client(cluster)
    call("MGET k:a k:b k:c")
    write_concurrently(cluster, "SET k:a 1", "SET k:a 2", "SET k:a 3")
    assert client(cluster)("COMITY.SIBLINGS k:a") == ["3", "2"]
    call("SET k:a 4")
    assert call("COMITY.SIBLINGS k:a") == ["4"]


def test_delete_removes_a_sibling_behind_a_tombstone():
    cluster = start(SIBLINGS, count=1)
    write_concurrently(cluster, "SET k:a 1", "DEL k:a")
    call = client(cluster)
    assert call("COMITY.SIBLINGS k:a") == ["1"]
    call("DEL k:a")
    assert call("COMITY.SIBLINGS k:a") == []


@pytest.mark.slow
def test_reshard_keeps_siblings_and_a_change_of_mode_reports_them():
    cluster = start(f"REPLICAS 2 {SIBLINGS} OPTION max_siblings 8")
    call, late = client(cluster), client(cluster)
    late("GET k:a")
    write_concurrently(cluster, "SET k:a 1", "SET k:a 2", "SET k:b 1", "DEL k:b")
    change(cluster, "ALTER k PARTITION hash SHARDS 3")
    late("SET k:a 3")
    assert call("COMITY.SIBLINGS k:a") == ["3", "2", "1"]
    assert (call("COMITY.SIBLINGS k:b"), call("GET k:b")) == (["1"], None)
    change(cluster, "ALTER k REPLICATION raft DROPSIBLINGS")
    assert call("MGET k:a k:b") == ["3", None]
    assert sum(fields["values"] for _, event, fields in cluster.notes if event == "siblings dropped") == 3


@pytest.mark.slow
@pytest.mark.parametrize("is_salvaged", [False, True])
def test_restore_keeps_siblings_and_an_export_reports_them(tmp_path, is_salvaged):
    cluster, restored = start(SIBLINGS), start(SIBLINGS, count=1)
    write_concurrently(cluster, "SET k:a 1", "SET k:a 2", "SET k:b 1", "DEL k:b", "SET k:c 1", "SET k:c 2")
    backup = BackupHarness(cluster)
    backup.moment()
    backup.do("SET", "k:c", 3)
    image = backup.image(backup.moment())
    if is_salvaged:
        image.siblings.clear()
        replicas = [host.router.tables[0].route_key(b"k:a") for host in cluster.hosts.values()]
        _merge_keyed_replicas(image, replicas[0].number, replicas, MemoryEngine())
    group = restored.hosts[1].router.tables[0].route_key(b"k:a")
    for _, commands in _restore_batches(image, "k"):
        assert not submit(group, commands, lambda _: None, new_session(group.context))
        restored.turn(1)
    restored.run(10)
    assert [client(restored)(f"COMITY.SIBLINGS k:{key}") for key in "abc"] == [["2", "1"], ["1"], ["3"]]
    with take_snapshot(backup.other_reader(), ["1"], tmp_path, lambda: None) as taken:
        assert "2 of its keys, such as 'k:a'" in omissions(taken)["--drop-siblings"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "words",
    [
        "ALTER k REPLICATION raft",
        "ALTER k REPLICATION gossip FORCE",
        "ALTER k OPTION conflicts last-writer-wins",
        "ALTER k OPTION max_siblings 2",
        "DROP k KEEP",
    ],
)
def test_change_that_would_drop_siblings_needs_consent(words):
    cluster = start(SIBLINGS, count=1)
    call = client(cluster)
    write_concurrently(cluster, "SET k:a 1", "SET k:a 2", "SET k:a 3")
    assert "add DROPSIBLINGS" in str(call(f"KEYSPACE {words}"))
    change(cluster, "ALTER k OPTION max_siblings 20")
    assert call("COMITY.SIBLINGS k:a") == ["3", "2", "1"]
    change(cluster, f"{words} dropsiblings")
    assert call("GET k:a") == "3"


def test_invalid_set_keeps_the_key():
    call = client(start("", count=1))
    call("SET k:a 1")
    assert "invalid expire time" in str(call("SET k:a 2 EX 0"))
    assert call("COMITY.SIBLINGS k:a") == ["1"]


@pytest.mark.slow
def test_fallback_node_does_not_make_a_key_absent():
    nodes = (1, 2, 3, 4, 5)
    cluster = start(f"REPLICAS 5 {SLOPPY}", count=5)
    call, near, far = client(cluster), key_on(nodes, 4, 2, 1), key_on(nodes, 4, 5)
    assert call(f"MSET {near} v {far} v") == "OK"
    cluster.cut = {(a, b) for a in nodes for b in nodes if (a > 3) != (b > 3)}
    assert call(f"SET {key_on(nodes, 4, 1, 5)} v") == "OK", "a silent fallback node is replaced"
    assert (call(f"GET {near}"), call(f"DEL {near}")) == ("v", 1)
    for command in (f"GET {far}", f"EXISTS {far}", f"COMITY.SIBLINGS {far}", "KEYS k:*"):
        assert str(client(cluster)(command)).startswith("CLUSTERDOWN")
    assert (call(f"DEL {far}"), call(f"GET {far}")) == (0, None)
    cluster.cut = set()
    cluster.run(2000)
    assert client(cluster, 4)(f"MGET {near} {far}") == [None, None]


@pytest.mark.ci_cases("REPLICAS 2 NODES 2,3 PARTITION hash SHARDS 2")
@pytest.mark.parametrize("options", ["", "REPLICAS 2 NODES 2,3 PARTITION hash SHARDS 2"])
@pytest.mark.slow
def test_flush_removes_unread_siblings_and_those_behind_a_tombstone(options):
    cluster = start("")
    first, second = client(cluster), client(cluster)
    assert (first("SELECT 1"), second("SELECT 1"), first("SET plain 1")) == ("OK",) * 3
    change(cluster, f"ALTER :db1 REPLICATION quorum {SIBLINGS} {options}")
    first("MGET unread deleted expired")
    second("MSET unread 1 deleted 1 expired 1")
    first("DEL deleted")
    first("SET expired 2 PX 1")
    cluster.run(10)
    assert sorted(first("KEYS *")) == ["plain", "unread"]
    assert first("FLUSHDB") == "OK"
    assert [first(f"COMITY.SIBLINGS {key}") for key in ("plain", "unread", "deleted", "expired")] == [[]] * 4


@pytest.mark.parametrize("newest", ["DEL k:{}", "SET k:{} small"])
@pytest.mark.slow
def test_older_siblings_count_towards_maxmemory(newest):
    cluster = start(SIBLINGS, count=1)
    for at in range(20):
        write_concurrently(cluster, f"SET k:{at} {'x' * 10_000}", newest.format(at))
    call = client(cluster)
    assert call("CONFIG SET k:maxmemory-policy allkeys-lru k:maxmemory 100000") == "OK"
    cluster.run(5000)
    assert 5 <= sum(bool(call(f"COMITY.SIBLINGS k:{at}")) for at in range(20)) <= 10


@pytest.mark.parametrize("read", ["GETRANGE k:a 0 -1", "COMITY.AT eventual QUORUM 1 1 COMITY.SIBLINGS k:a"])
@pytest.mark.slow
def test_write_after_another_kind_of_read_keeps_a_concurrent_value(read):
    cluster = start(SIBLINGS, count=1)
    call = client(cluster)
    call("SET k:a 1")
    call(read)
    client(cluster)("SET k:a 2")
    call("SET k:a 3")
    assert call("COMITY.SIBLINGS k:a") == ["3", "2"]


@pytest.mark.slow
def test_siblings_need_an_acl_lease_only_where_get_does():
    cluster = start(f"{SIBLINGS} OPTION r 1 OPTION w 1")
    change(cluster, f"CREATE strict REPLICATION quorum {SIBLINGS}")
    call = client(cluster)
    assert (call("ACL SETUSER shop on >password"), call("SET k:a 1")) == ("OK", "OK")
    cluster.kill(2)
    cluster.kill(3)
    cluster.run(5000)
    assert call("COMITY.SIBLINGS k:a") == ["1"]
    assert "check permissions" in str(call("COMITY.SIBLINGS strict:a"))
    assert str(call("COMITY.SIBLINGS")).startswith(("ERR wrong number", "CLUSTERDOWN"))


def start_database(options):
    cluster = Cluster()
    cluster.elect()
    change(cluster, f"CREATE :db1 REPLICATION quorum {options}")
    calls = {node: client(cluster, node) for node in cluster.hosts}
    assert [call("SELECT 1") for call in calls.values()] == ["OK"] * 3
    return cluster, calls


def isolate(cluster, node):
    cluster.cut = {(a, b) for a in cluster.hosts for b in cluster.hosts if (a == node) != (b == node)}


@pytest.mark.parametrize("first_read", ["GET", "EXISTS"])
@pytest.mark.slow
def test_restarted_node_keeps_its_own_sibling_of_a_key_that_it_does_not_hold(first_read):
    cluster, key = start(f"{SIBLINGS} OPTION n 2 OPTION r 1 OPTION w 1"), key_on((1, 2, 3), 2, 3)
    for value, read, absent in (("old", first_read, 3), ("new", "GET", 2)):
        isolate(cluster, absent)
        cluster.kill(1)
        cluster.start(1)
        cluster.run(3000)
        call = client(cluster)
        assert not call(f"{read} {key}")
        assert call(f"SET {key} {value}") == "OK"
    cluster.cut = set()
    assert call(f"COMITY.AT eventual QUORUM 2 2 COMITY.SIBLINGS {key}") == ["new", "old"]


@pytest.mark.slow
def test_lanes_are_stored_only_as_long_as_their_key():
    times = dict.fromkeys(("tombstone_grace_ns", "hint_expiry_ns", "collect_ns"), 200_000_000)
    cluster = start(f"{SIBLINGS} OPTION n 1 " + " ".join(f"OPTION {n} {ns}" for n, ns in times.items()))
    call, machine = client(cluster), cluster.hosts[1].router.tables[0].route_key(b"k:a").machine
    keys = [f"k:{at}" for at in range(400) if preference(b"k:%d" % at, (1, 2, 3))[0] != 1]
    for written, deleted in ((keys[:20], keys[:10]), (keys[20:], ["k:none"])):
        call(f"MGET {' '.join(written)}")
        assert call(f"MSET {' v '.join(written)} v") == "OK"
        call(f"DEL {' '.join(deleted)}")
        cluster.run(1000)
    assert [key for key in keys if machine.peek(b"l" + key.encode())] == keys[10:]


@pytest.mark.parametrize(("quorums", "node"), [("r 1", 1), ("r 1", 3), ("r 2", 1)])
@pytest.mark.slow
def test_flush_removes_a_sibling_that_only_another_replica_has(quorums, node):
    cluster, calls = start_database(f"REPLICAS 2 NODES 1,2 {SIBLINGS} OPTION w 1 OPTION {quorums}")
    isolate(cluster, 2)
    assert calls[2]("SET a hidden") == "OK"
    cluster.run(10)
    assert calls[1]("COMITY.AT eventual QUORUM 1 1 DEL a") == 0
    cluster.run(10)
    cluster.cut = set()
    assert calls[node]("FLUSHDB") == "OK"
    assert calls[1]("COMITY.AT eventual QUORUM 2 2 COMITY.SIBLINGS a") == []


@pytest.mark.slow
def test_flush_of_siblings_gives_up_on_a_silent_replica():
    cluster, calls = start_database(f"{SIBLINGS} OPTION r 1 OPTION w 1")
    leader = cluster.elect()
    call = calls[leader]
    call("SET a 1")
    isolate(cluster, leader % 3 + 1)
    assert (call("FLUSHDB"), call("COMITY.SIBLINGS a")) == ("OK", [])


@pytest.mark.slow
def test_verification_compares_unexpired_older_siblings():
    cluster = start(SIBLINGS, count=1)
    write_concurrently(cluster, "SET k:a 1", "SET k:a 2", "SET k:b 1 EX 60", "SET k:b 2")
    backup = BackupHarness(cluster)
    point = backup.moment()
    wanted, found = backup.image(point), backup.image(point)
    (siblings,) = found.siblings.values()
    del siblings[b"k:b"]  # The cluster's clock is long past.
    assert first_difference(wanted, found) == ""
    del siblings[b"k:a"]
    assert "k:a" in first_difference(wanted, found)
    assert "k:a" in first_difference(found, wanted)


@pytest.mark.slow
def test_backup_copies_siblings_and_one_of_an_older_format_warns_of_them(tmp_path, monkeypatch):
    cluster = start(f"{SIBLINGS} OPTION w 1 OPTION r 3")
    isolate(cluster, 2)
    assert [client(cluster, node)(f"SET k:a {node}") for node in (1, 2)] == ["OK", "OK"]
    cluster.cut = set()
    for node in (1, 2, 3):
        cluster.kill(node)
        cluster.start(node)
    cluster.run(3000)
    assert len(client(cluster)("COMITY.SIBLINGS k:a")) == 2
    backup = BackupHarness(cluster)
    name = backup.moment()
    assert len(backup.image(name).siblings_of("k")[b"k:a"]) == 2
    assert not backup.image(name).uncopied_siblings("k")
    monkeypatch.setattr(Image, "catalogue", replace(backup.image(name).catalogue, format=10))
    notes = keyspace_notes(backup.image(name), read_restore_point(backup.archive, name), ["k"], {}, False)
    assert "newest sibling" in str(notes)
    with take_snapshot(backup.other_reader(), ["1"], tmp_path, lambda: None) as taken:
        assert "newest sibling" in omissions(taken)["--drop-siblings"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("command", "options", "drops"),
    [
        ("alter", {"replication": "raft"}, True),
        ("alter", {"option": ["conflicts=last-writer-wins"]}, True),
        ("alter", {"option": ["max-siblings=2"]}, True),
        ("alter", {"replication": "quorum", "option": ["max-siblings=32"]}, False),
        ("drop", {"delete": False}, True),
        ("drop", {"delete": True}, False),
    ],
)
def test_command_line_needs_consent_to_drop_siblings(monkeypatch, capsys, command, options, drops):
    call, accepted = client(start(SIBLINGS, count=1)), []

    def execute(_url, *words):
        reply = call(" ".join(words))
        if "add DROPSIBLINGS" in str(reply):
            raise CommandError(str(reply), 1)
        accepted.extend([words] * (reply == "OK"))
        return reply

    monkeypatch.setattr(keyspace_cli, "execute", execute)
    monkeypatch.setattr(keyspace_cli, "_finish_change", lambda *_, **__: True)
    if drops:
        with pytest.raises(typer.Exit):
            getattr(keyspace_cli, command)("k", **options)
        assert ("--drop-siblings" in capsys.readouterr().err, accepted) == (True, [])
    getattr(keyspace_cli, command)("k", **options, drop_siblings=drops)
    assert len(accepted) == 1
