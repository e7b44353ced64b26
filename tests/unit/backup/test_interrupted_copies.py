"""A copy that takes many requests is complete, whatever happens between them."""

from itertools import count
from random import Random

import pytest
from tests.support.backup_cluster import BackupHarness, image_contents
from tests.support.backup_setup import start_backup
from tests.support.memory_client import OK, Client, started
from tests.support.settling import run_until_settled

from comity.backup import capture, keyed_copy, log_copy, transfer
from comity.backup.node_client import NO_REPLY
from comity.node.commands.backup import fetch as backup_fetch
from comity.node.commands.backup import session as backup_session
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.messages.backup import Changed, ContinueSnapshot, Read, ReadSnapshot, ScanKeys
from comity.replica import TransferLeadership
from comity.store.leaderless import keyed_store

pytestmark = pytest.mark.slow
KEYS = [b"k:%d" % number for number in range(20)]


def lose_replies(backup, is_lost):
    send = backup.send

    def lossy_send(address, request, kind, then):
        return send(address, request, kind, (lambda _: then(NO_REPLY)) if is_lost(address, request) else then)

    backup.send = lossy_send


def restored(backup):
    return image_contents(backup.image(backup.moment()))


@pytest.mark.parametrize(
    ("nodes", "mode", "lost", "limit"),
    [
        (3, "quorum OPTION n 1", ScanKeys, (backup_session, "MAX_KEYS", 2)),
        (3, "paxos", Changed, (backup_session, "MAX_REPLY_BYTES", 1)),
        (1, "gossip", Read, (keyed_store, "MAX_BACKUP_TRACKING_BYTES", 1)),
        (1, "paxos", None, (capture, "KEYED_COPY_TIMEOUT_S", 0)),
    ],
)
def test_leaderless_copy_with_small_limits_and_lost_replies_has_every_write(
    monkeypatch, nodes, mode, lost, limit
):
    monkeypatch.setattr(keyed_copy, "MAX_KEYS", 1)
    monkeypatch.setattr(*limit)
    backup, draw, data = start_backup(count=nodes), Random(1), {}
    backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", *mode.split())
    lose_replies(backup, lambda _, request: type(request) is lost and draw.random() < 0.2)
    for writes in (20, 7, 2):
        for key in draw.sample(KEYS, writes):
            if key in data and draw.random() < 0.4:
                del data[key]
                backup.do("DEL", key)
            else:
                data[key] = b"value %d" % writes
                backup.do("SET", key, data[key])
        assert restored(backup) == data
    pages = {each.position for _, each in backup.asked if isinstance(each, ScanKeys)}
    assert (len(pages) > 1) == (limit[0] is backup_session)


def with_large_snapshots(nodes, *setup):
    """Return a new backup of a cluster whose snapshots have a chunk for each key, and the data."""
    cluster = started(nodes, bounds=NodeLimits(snapshot_chunk_bytes=300, backup_bytes=4000))
    data = {key: key * 50 for key in KEYS}
    for command in (*setup, *(("SET", *each) for each in data.items())):
        assert Client(cluster)(command) == OK
    return BackupHarness(cluster), data


@pytest.mark.parametrize("fault", ["crash", "restart", "no replies", "expiry", "gap in the log"])
def test_snapshot_starts_over_if_its_source_cannot_finish_it(monkeypatch, fault):
    monkeypatch.setattr(log_copy, "STALL_TIMEOUT_S", 0.3)
    monkeypatch.setattr(backup_session, "SNAPSHOT_IDLE_NS", 10**9)
    backup, data = with_large_snapshots(3)
    cluster, flow = backup.cluster, backup.taker.transfer
    flow.is_blocked = lambda: sum(isinstance(each, ContinueSnapshot) for _, each in backup.asked) > 2
    assert not backup.once()
    (source,) = {node for node, each in backup.asked if isinstance(each, ContinueSnapshot)}
    backup.asked.clear()
    backup.do("DEL", *KEYS[::2])
    data = {key: data[key] for key in KEYS[1::2]}
    if fault in ("crash", "restart"):
        cluster.kill(source)
    if fault == "restart":
        cluster.start(source)
    elif fault == "no replies":
        lose_replies(
            backup, lambda at, each: int(at) == source and type(each) in (ReadSnapshot, ContinueSnapshot)
        )
    elif fault == "expiry":
        cluster.run(1000)
    elif fault == "gap in the log":
        monkeypatch.setattr(backup_fetch, "oldest_index", lambda group: group.machine.applied)
        data[b"large"] = bytes(5000)
        backup.do("SET", "large", data[b"large"])
    flow.is_blocked = bool
    assert restored(backup) == data
    assert any(isinstance(each, ReadSnapshot) and not each.cursor for _, each in backup.asked)


@pytest.mark.parametrize("trouble", ["new leaders", "lost reply before a pause"])
def test_snapshot_continues_after_short_trouble(trouble):
    backup, data = with_large_snapshots(3)
    cluster, flow, send = backup.cluster, backup.taker.transfer, backup.send
    flow.is_blocked = lambda: any(isinstance(each, ContinueSnapshot) for _, each in backup.asked)
    if trouble != "new leaders":
        lose_replies(backup, lambda _, each: isinstance(each, ContinueSnapshot))
    assert not backup.once()
    (source,) = {node for node, each in backup.asked if isinstance(each, ContinueSnapshot)}
    if trouble == "new leaders":
        cluster.hosts[cluster.elect()].administer("default", TransferLeadership(source), lambda _: None)
    cluster.run(6000)
    assert (cluster.elect() == source) == (trouble == "new leaders")
    backup.asked.clear()
    backup.send, flow.is_blocked = send, bool
    assert restored(backup) == data
    assert not any(isinstance(each, ReadSnapshot) and not each.cursor for _, each in backup.asked)


def test_backup_opens_no_more_snapshots_than_a_node_keeps(monkeypatch):
    for module in (transfer, backup_session):
        monkeypatch.setattr(module, "MAX_OPEN_SNAPSHOTS", 1)
    backup, data = with_large_snapshots(1, "KEYSPACE CREATE k SHARDS 3")
    assert restored(backup) == data
    assert not [each for _, each in backup.asked if isinstance(each, ReadSnapshot) and each.cursor]


@pytest.mark.parametrize(
    ("mode", "change"),
    [
        ("", "CREATE k REPLICATION gossip"),
        ("raft", "ALTER k REPLICATION paxos"),
        ("paxos", "ALTER k REPLICATION raft"),
    ],
)
def test_key_that_migrates_before_any_request_of_a_capture_is_in_the_recovery_point(mode, change):
    def migrates_before(step):
        backup, requests = start_backup(count=1), count()
        if mode:
            backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", mode)
        backup.moment()
        backup.do("SET", "k:a", "v")

        def migrate():
            if next(requests) == step:
                backup.do("KEYSPACE", *change.split())
                run_until_settled(backup.cluster)

        backup.between = migrate
        assert restored(backup) == {b"k:a": b"v"}, step
        return next(requests) > step

    assert next(step for step in count() if not migrates_before(step)) >= 4
