"""A node that is behind must not make a backup take its cluster for a new one."""

from types import SimpleNamespace

import pytest
import redis
from tests.support.memory_client import Client, started

from comity.backup.errors import BackupError
from comity.ops import backup_control, redis_connection
from comity.ops.errors import CommandError
from comity.ops.follow.segments import opening

ID = "comity-backup-of"


def send(client, *words):
    """Return a reply as redis-py does, with an error as an exception object."""
    reply = client(words, within_ms=30_000)
    return redis.ResponseError(reply) if isinstance(reply, str) else reply


@pytest.fixture
def behind():
    """A client of a node that has missed the cluster's ID. The node catches up after the first reply."""
    cluster = started()
    leader = cluster.elect()
    node = leader % 3 + 1
    cluster.cut = {pair for other in cluster.hosts for pair in ((node, other), (other, node))}
    assert Client(cluster, leader)(f"CONFIG SET {ID} first") == b"OK"
    client = Client(cluster, node)

    def call(*words):
        reply = send(client, *words)
        if cluster.heals:
            cluster.cut = set()
            cluster.run(500)
        return reply

    cluster.heals = True
    return SimpleNamespace(cluster=cluster, call=call)


def reserve(behind, monkeypatch, tmp_path):
    def execute_command(*words):
        if isinstance(reply := behind.call(*words), Exception):
            raise reply
        return [each.decode() for each in reply] if isinstance(reply, list) else reply

    client = SimpleNamespace(ping=lambda: None, close=lambda: None, execute_command=execute_command)
    monkeypatch.setattr(redis_connection, "connect", lambda _: client)
    monkeypatch.setattr(backup_control, "backup_progress", lambda _: None)
    labels = []
    archive = SimpleNamespace(url="file:///backup", reserve_for_cluster=labels.append)
    backup_control.reserve_target("redis://127.0.0.1:1", archive, tmp_path)
    return labels


@pytest.mark.slow
def test_backup_keeps_the_id_that_its_node_has_missed(behind, monkeypatch, tmp_path):
    assert reserve(behind, monkeypatch, tmp_path) == ["first"]
    assert behind.call("CONFIG", "GET", ID) == [ID.encode(), b"first"]


@pytest.mark.slow
def test_backup_does_not_start_at_a_node_that_cannot_catch_up(behind, monkeypatch, tmp_path):
    behind.cluster.heals = False
    with pytest.raises(CommandError):
        reserve(behind, monkeypatch, tmp_path)


@pytest.mark.parametrize(("heals", "reason"), [(True, "is the destination's own"), (False, "cannot tell")])
@pytest.mark.slow
def test_standby_never_follows_its_own_backup(behind, heals, reason):
    behind.cluster.heals = heals
    archive = SimpleNamespace(url="file:///backup", belongs_to="first".__eq__)
    with pytest.raises(BackupError, match=reason):
        opening._require_other_cluster(archive, SimpleNamespace(call=lambda _, *words: behind.call(*words)))
