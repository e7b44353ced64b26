"""Large gossip collections in a cluster: cost, tombstones, transfers, migrations and backups."""

import json

import pytest
from tests.support.backup_cluster import image_contents
from tests.support.backup_setup import start_backup
from tests.support.leaderless_nodes import Nodes
from tests.support.settling import run_until_settled

from comity.protocols.gossip.states import States
from comity.store.commands import migration
from comity.store.crdt import elements, semantics
from comity.store.crdt.paged import PagedCells, header_of

pytestmark = pytest.mark.slow

SMALL_MESSAGES = ("OPTION", "max_message_bytes", 2000, "OPTION", "max_log_bytes", 2000)
PAIRS = [word for number in range(300) for word in (number, number + 1000)]
WRITES = [
    ("SADD", "k:set", *range(300)),
    ("SREM", "k:set", *range(50)),
    ("HSET", "k:hash", *PAIRS),
    ("HINCRBY", "k:hash", 7, 5),
    ("EXPIRE", "k:hash", 9000),
    ("ZADD", "k:zset", *PAIRS),
]


def members(nodes, node):
    return sorted(map(int, nodes.ask(node, "SMEMBERS", "k:set")))


def tombstones(nodes, node):
    return header_of(nodes.replica(node).core.states.get(b"k:set")).tombstones


def converge(nodes):
    nodes.until(lambda: len({nodes.replica(node).digest()[1] for node in nodes.hosts}) == 1)


def test_bytes_that_a_write_logs_do_not_grow_with_the_collection():
    nodes, logged = Nodes("gossip", count=1), []
    for size in 1000, 20_000:
        nodes.ask(1, "SADD", "k:set", *range(size))
        before = {name: len(data) for name, data in nodes.segments[1].items()}
        assert nodes.ask(1, "SADD", "k:set", -size) == 1
        logged.append(sum(len(data) - before.get(name, 0) for name, data in nodes.segments[1].items()))
    assert 0 < logged[1] < 2 * logged[0]
    assert nodes.replica(1).key_size(b"k:set") > 20_000 * 32


@pytest.mark.soak_combinations
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("command", [("DEL", "k:set"), ("PEXPIRE", "k:set", 5)])
def test_deleted_or_expired_collection_leaves_nothing(count, command):
    nodes = Nodes("gossip", count=count)
    nodes.ask(1, "SADD", "k:set", *range(1000))
    assert nodes.ask(1, *command) == 1
    nodes.until(lambda: not any(nodes.replica(node).key_size(b"k:set") for node in nodes.hosts))
    assert not nodes.replica(1).machine.rows.growth_bytes


def test_tombstones_are_collected_while_the_set_always_has_unstable_writes():
    nodes = Nodes("gossip")
    nodes.ask(1, "SADD", "k:set", *range(500))
    for step in range(12):
        nodes.isolate(2 + step % 2)
        nodes.ask(1, "SREM", "k:set", *range(20 * step, 20 * step + 20))
        nodes.wait(400)
        assert b"k:set" in nodes.replica(1).core.states.log_refs
        assert 20 <= tombstones(nodes, 1) <= 80


def test_transfer_sends_a_set_and_its_tombstones_in_small_pieces(monkeypatch):
    sizes, read_chunk = [], States.read_chunk

    def measured(*args):
        end, pieces = read_chunk(*args)
        sizes.append(sum(len(piece) for _, piece in pieces))
        return end, pieces

    monkeypatch.setattr(States, "read_chunk", measured)
    nodes = Nodes("gossip", *SMALL_MESSAGES)
    nodes.ask(3, "SADD", "k:set", *range(600))
    converge(nodes)
    nodes.isolate(3)
    nodes.ask(3, "SADD", "k:set", 5)
    for start in range(0, 500, 100):
        nodes.ask(1, "SREM", "k:set", *range(start, start + 100))
    nodes.kill(1)
    nodes.start(1)
    nodes.cut = set()
    nodes.until(lambda: nodes.replica(1) and not any(tombstones(nodes, n) for n in nodes.hosts))
    assert [members(nodes, node) for node in nodes.hosts] == [[5, *range(500, 600)]] * 3
    assert len(sizes) > 5
    assert max(sizes) < 2500


def test_collections_survive_moves_resharding_and_changes_of_mode():
    def contents():
        fields = nodes.ask(2, "HMGET", "k:hash", *range(300)), nodes.ask(2, "PEXPIRETIME", "k:hash")
        return members(nodes, 2), fields, nodes.ask(2, "ZRANGE", "k:zset", 0, -1, "WITHSCORES")

    nodes = Nodes("gossip", *SMALL_MESSAGES)
    for command in WRITES:
        nodes.ask(2, *command)
    before = contents()
    assert before[0] == list(range(50, 300))
    for change in (
        "REPLICAS 1",
        "REPLICAS 3",
        "PARTITION hash SHARDS 2",
        "REPLICATION raft",
        "REPLICATION gossip",
    ):
        assert nodes.ask(1, "KEYSPACE", "ALTER", "k", *change.split()) == b"OK"
        nodes.wait(1000)
        run_until_settled(nodes, within_ms=20_000)
        assert contents() == before, change
    assert sorted(nodes.scan(1)) == [b"k:hash", b"k:set", b"k:zset"]


def test_backup_follows_the_edits_of_a_collection():
    backup = start_backup()
    backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", "gossip")
    for command in WRITES:
        backup.do(*command)
        name = backup.moment()
    sizes = {key: len(value.trees[0]) for key, value in image_contents(backup.image(name)).items()}
    assert sizes == {b"k:set": 250, b"k:hash": 300, b"k:zset": 300}


def test_expired_collection_is_reclaimed_in_steps(monkeypatch):
    sizes, merge = [], PagedCells.merge
    nodes = Nodes("gossip", count=2)
    nodes.ask(1, "SADD", "k:set", *range(1000))
    converge(nodes)
    monkeypatch.setattr(semantics, "MAX_RECLAIMED_ELEMENTS", 25)
    monkeypatch.setattr(PagedCells, "merge", lambda key, delta: sizes.append(len(delta)) or merge(key, delta))
    nodes.ask(1, "PEXPIRE", "k:set", 5)
    nodes.until(lambda: max(sizes) > 1)
    assert [nodes.ask(node, "SCARD", "k:set") for node in nodes.hosts] == [0, 0]
    nodes.until(lambda: not any(nodes.replica(node).key_size(b"k:set") for node in nodes.hosts))
    assert max(sizes) <= 26


def test_set_that_concurrent_adds_made_too_large_can_be_resharded(monkeypatch):
    def alter(change):
        nodes.ask(1, "KEYSPACE", "ALTER", "k", *change.split())
        nodes.wait(1000)
        run_until_settled(nodes, within_ms=20_000)
        assert members(nodes, 1) == list(range(100, 300))
        assert nodes.ask(1, "TTL", "k:set") > 0
        return json.loads(nodes.ask(1, "KEYSPACE", "INFO", "k"))

    monkeypatch.setattr(elements, "MAX_COLLECTION_BYTES", 100 * 35)
    monkeypatch.setattr(migration, "PART_BYTES", 1000)
    nodes = Nodes("gossip")
    nodes.isolate(2)
    for node in 1, 2:
        assert nodes.ask(node, "SADD", "k:set", *range(100 * node, 100 * node + 100)) == 100
    nodes.ask(1, "EXPIRE", "k:set", 9000)
    nodes.cut = set()
    converge(nodes)
    assert len(alter("PARTITION hash SHARDS 2 REPLICAS 1 NODES 3")["shards"]) == 2
    assert "would exceed" in str(nodes.ask(1, "SADD", "k:set", 0))
    assert "unknown command" in str(nodes.ask(1, migration.IMPORT_PART, "k:set", 0, ""))
    assert alter("REPLICATION raft")["replication"] == "raft"
    assert "key 'k:set' cannot be copied" in alter("REPLICATION gossip")["trouble"]
