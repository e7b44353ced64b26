"""Creating a keyspace migrates the existing keys with its prefix. Dropping it keeps or deletes them."""

from collections.abc import Iterable
from typing import Any

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.control.migration import client_export, worker
from comity.node.control.migration.worker import InflightCopy, MigrationWorker
from comity.node.host import Host
from comity.store.commands.migration import IMPORT_SESSIONS
from comity.store.machine.migration_cursor import MigrationCursor
from comity.units import MILLISECOND_NS

MODES = ["raft", "paxos", "quorum", "gossip", "chain", "primary-backup"]
OK = b"+OK\r\n"


@pytest.mark.slow
@pytest.mark.ci_cases("raft", "quorum")
@pytest.mark.parametrize("kind", MODES)
def test_create_migrates_only_the_keys_with_the_keyspace_prefix(kind: str) -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    keys = [f"session:{number}" for number in range(2000)]
    pairs = [word for key in keys for word in (key, f"<{key}>")]
    assert cluster.call(leader, ("MSET", *pairs, "sessions", "y"), within_ms=500) == OK
    create = ("KEYSPACE", "CREATE", "session", "REPLICATION", kind)
    assert cluster.call(leader % 3 + 1, create, within_ms=2000) == OK
    cluster.run(1000)
    assert cluster.hosts[leader].router.tables[0].route_key(b"session:1").protocol.name == kind
    for node in cluster.hosts:
        assert cluster.call(node, ("GET", keys[node]), within_ms=500).endswith(
            b"<%b>\r\n" % keys[node].encode()
        )
        assert cluster.call(node, ("GET", "sessions"), within_ms=500) == b"$1\r\ny\r\n"
    assert cluster.hosts[leader].default.count_keys() == (1, True)
    assert cluster.call(leader, ("DBSIZE",)) == b":2001\r\n"


@pytest.mark.slow
def test_slow_migration_keeps_all_client_once_records(monkeypatch: pytest.MonkeyPatch) -> None:
    """The export of client records resumes where it stopped after each throttling pause."""
    on_replies = MigrationWorker._on_replies

    def slowly(driver: MigrationWorker, sent: InflightCopy, replies: list[bytes]) -> None:
        on_replies(driver, sent, replies)
        driver.paused_until_ns = driver.context.now_ns + 30 * MILLISECOND_NS

    monkeypatch.setattr(MigrationWorker, "_on_replies", slowly)
    monkeypatch.setattr(client_export, "CLIENTS_PER_COMMAND", 10)
    monkeypatch.setattr(worker, "FREEZE_THRESHOLD_KEYS", -1)  # Prolong the copy phase.
    cluster = Cluster(3)
    leader = cluster.elect()
    keys = [f"k:{number}" for number in range(600)]
    assert cluster.call(leader, ("MSET", *[word for key in keys for word in (key, "x")])) == OK
    admin, client = cluster.connect(leader), cluster.connect(leader)
    cluster.send(leader, admin, ("KEYSPACE", "CREATE", "k", "SHARDS", 4))
    while not any(each.catch_up_rounds for host in cluster.hosts.values() for each in _workers(host)):
        cluster.run(1)
    # These requests change no key, so only their stored replies remain to be copied.
    requests = [("CLIENT", "ONCE", f"c{at}", 1, "SETNX", key, "y") for at, key in enumerate(keys)]
    cluster.send(leader, client, *requests)
    cluster.run(5000)
    assert cluster.received(leader, admin) == OK
    assert cluster.received(leader, client) == b":0\r\n" * 600
    assert cluster.call(leader, ("DEL", *keys), within_ms=500) == b":600\r\n"
    cluster.send(leader, client, *requests)
    cluster.run(1000)
    assert cluster.received(leader, client) == b":0\r\n" * 600


def _workers(host: Host) -> Iterable[MigrationWorker]:
    return host.reconciler.migration_workers.workers.values()


@pytest.mark.slow
def test_drop_requires_delete_or_keep() -> None:
    cluster = Cluster(3)
    cluster.elect()
    for name in ("kept", "gone"):
        assert cluster.call(1, ("KEYSPACE", "CREATE", name, "REPLICATION", "chain"), within_ms=2000) == OK
        assert cluster.call(2, ("SET", f"{name}:1", "x"), within_ms=500) == OK
        rejection = cluster.call(3, ("KEYSPACE", "DROP", name), within_ms=2000)
        assert rejection.startswith(
            b"-ERR specify DELETE (remove the keys) or KEEP (move them to 'default'), "
            b"for example KEYSPACE DROP %b DEL" % name.encode()
        )
    assert cluster.call(3, ("KEYSPACE", "DROP", "kept", "KEEP"), within_ms=2000) == OK
    assert cluster.call(3, ("KEYSPACE", "DROP", "gone", "DELETE"), within_ms=2000) == OK
    assert cluster.call(1, ("KEYSPACE", "LIST")).count(b"linearizable") == 1
    assert cluster.call(1, ("GET", "kept:1"), within_ms=500) == b"$1\r\nx\r\n"
    assert cluster.call(1, ("GET", "gone:1"), within_ms=500) == b"$-1\r\n"
    # The kept keys migrate into a new keyspace of the same name.
    assert cluster.call(1, ("KEYSPACE", "CREATE", "kept", "REPLICATION", "paxos"), within_ms=2000) == OK
    assert cluster.call(2, ("GET", "kept:1"), within_ms=500) == b"$1\r\nx\r\n"


def test_create_fails_and_names_a_key_of_an_unsupported_type() -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert cluster.call(1, ("RPUSH", "q:1", "a"), within_ms=500) == b":1\r\n"
    got = cluster.call(2, ("KEYSPACE", "CREATE", "q", "REPLICATION", "gossip"), within_ms=2000)
    assert got.startswith(b"-ERR 'q:1' is a list"), got
    assert cluster.call(2, ("LRANGE", "q:1", 0, -1), within_ms=500) == b"*1\r\n$1\r\na\r\n"


def test_cursor_returns_large_values_in_small_batches() -> None:
    cluster = Cluster(1)
    cluster.elect()
    names = {b"big:%d" % number for number in range(12)}
    for name in sorted(names):
        assert cluster.call(1, ("SET", name, b"x" * (600 << 10)), within_ms=500) == OK
    machine = cluster.hosts[1].default.machine
    cursor = MigrationCursor(machine.context, b"big:")
    for again in (False, True):
        if again:  # In the second pass the keys are dirty.
            cursor.requeue(names)
        found: list[bytes] = []
        while some := cursor.next(512):
            assert len(some) <= 3
            found += [name for name, _ in some]
        assert set(found) == names
        assert cursor.scan_complete
        assert cursor.is_drained


def test_export_of_client_records_is_retried_after_tryagain(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(3)
    cluster.elect()
    once = ("CLIENT", "ONCE", "somebody", 1, "INCR", "k:a")
    assert cluster.call(1, once, within_ms=500) == b":1\r\n"
    rejected: list[int] = []
    send = MigrationWorker._send

    def refuse_first(
        driver: MigrationWorker, number: int, commands: Any, keys: Any = None, on_done: Any = None
    ) -> None:
        if commands[0][0] == IMPORT_SESSIONS and len(rejected) < 3:
            rejected.append(number)
            on_done([b"-TRYAGAIN there is no leader\r\n"])
        else:
            send(driver, number, commands, keys, on_done)

    monkeypatch.setattr(MigrationWorker, "_send", refuse_first)
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "SHARDS", 2), within_ms=3000) == OK
    cluster.run(500)
    assert len(rejected) == 3
    assert not [event for _, event, _ in cluster.notes if event == "move begins anew"]
    assert cluster.call(2, once, within_ms=500) == b":1\r\n"
