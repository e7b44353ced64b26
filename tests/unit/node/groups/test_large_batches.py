"""A large batch shares memory with its log entry, at any node and across a change of leader."""

import gc

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster
from tests.support.slow_disk import SlowDiskCluster

from comity.node.groups.log import batching, proposer, writes
from comity.store.machine.footprint import Footprint
from comity.store.payloads.batches import decode_batch, decode_batch_sharing, encode_batch
from comity.store.values.tree import Tree

GATEWAY, REPLICAS = 1, (2, 3, 4)
LONG = bytes(range(256)) * 600
ELEMENTS = [b"%0200d" % number for number in range(1000)]


class CuttingCluster(Cluster):
    doomed = 0
    """The leader that can no longer send to the other replicas once it has logged a large entry."""

    def turned(self, node, turn):
        if node == self.doomed and replica_at(self, node).writes.proposer.large_entry_pending:
            self.cut, self.doomed = {(node, other) for other in REPLICAS}, 0


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(batching, "RELEASED_ARGUMENT_BYTES", 1000)
    monkeypatch.setattr(proposer, "LARGE_ENTRY_BYTES", 1000)
    monkeypatch.setattr(writes, "MIN_SHARED_ARGUMENTS", 100)
    cluster = settled_cluster(CuttingCluster(4, fast_path=False))  # The fast path takes no truly large entry.
    create = ("KEYSPACE", "CREATE", "o", "REPLICAS", 3, "NODES", "2,3,4")
    assert cluster.call(GATEWAY, create, within_ms=4000) == b"+OK\r\n"
    assert cluster.call(GATEWAY, ("DEL", "o:l"), within_ms=4000) == b":0\r\n"
    cluster.run(1200)
    return cluster


def replica_at(cluster, node):
    return next(each for each in cluster.hosts[node].router.replicas.values() if each.keyspace_name == "o")


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower", "gateway"])
def test_large_write_is_applied_once_after_a_change_of_leader(cluster, role):
    expected = []
    for elements in ([LONG], [LONG, *ELEMENTS], ELEMENTS):
        leader = replica_at(cluster, REPLICAS[0]).core.leader
        others = [node for node in REPLICAS if node != leader]
        node = {"leader": leader, "follower": others[0], "gateway": GATEWAY}[role]
        client = cluster.connect(node)
        cluster.doomed = leader
        cluster.send(node, client, ("RPUSH", "o:l", *elements))
        cluster.run(10)
        assert cluster.cut
        in_flight = replica_at(cluster, leader).writes.inflight_batches.values()
        assert any(each.released for each in in_flight) == (role == "leader" and LONG in elements)
        for _ in range(100):
            if replica_at(cluster, others[0]).core.leader not in others:
                cluster.run(50)
        assert replica_at(cluster, others[0]).core.leader in others
        cluster.cut = set()
        cluster.run(1500)
        expected += elements
        assert cluster.received(node, client) == b":%d\r\n" % len(expected)
    for node in REPLICAS:
        assert replica_at(cluster, node).machine.read([[b"LRANGE", b"o:l", b"0", b"-1"]], 2) == [
            encode(tuple(expected))
        ]


@pytest.mark.slow
def test_origin_stores_the_arguments_that_it_has_parsed(cluster):
    for node in REPLICAS:
        replica, client, key = replica_at(cluster, node), cluster.connect(node), b"o:%d" % node
        cluster.cut = {(replica.core.leader, other) for other in REPLICAS}
        cluster.send(node, client, ("RPUSH", key, *ELEMENTS))
        cluster.run(10)
        (pending,) = replica.writes.inflight_batches.values()
        cluster.cut = set()
        for _ in range(2000):
            if (node, client) not in cluster.replies:
                cluster.run(1)
        assert replica.machine.context.cell(key)[0].trees[0].at(0)[1] is pending.builder.commands[0][2]


@pytest.mark.slow
@pytest.mark.parametrize(("min_shared", "copies"), [(100, 1), (writes.MIN_SHARED_ARGUMENTS, 2)])
def test_reading_ahead_adds_no_copy_of_the_arguments(monkeypatch, min_shared, copies):
    """Without sharing, the node has the client's request, and decodes the entry as a follower does."""
    monkeypatch.setattr(writes, "MIN_SHARED_ARGUMENTS", min_shared)
    cluster, counts = SlowDiskCluster(1), []

    def counting(method):
        def call(*args, **options):
            lists = [each for each in gc.get_objects() if type(each) is list]
            commands = [each for each in lists if len(each) == 2 + len(ELEMENTS) and each[1] == b"counted"]
            counts.append(len({id(each[2]) for each in commands}))
            return method(*args, **options)

        return call

    gc.collect()
    monkeypatch.setattr(Footprint, "add_commands", counting(Footprint.add_commands))
    monkeypatch.setattr(Tree, "extend", counting(Tree.extend))
    cluster.pause_loop_reads()
    assert cluster.complete(("RPUSH", "counted", *ELEMENTS)) == b":%d\r\n" % len(ELEMENTS)
    assert counts == [copies, copies]


@pytest.mark.parametrize(
    ("logged", "known", "options"),
    [
        ([[b"RPUSH", b"l", b"ab"]], None, {"version": 4, "refusals": 2}),
        ([[b"RPUSH", b"l", b"ab"]], None, {"normalized": [0]}),
        ([[b"SET", b"k", b"ab"]] * 2, None, {}),
        ([[b"RPUSH", b"l", b"ab"]], [[b"RPUSH", b"l", b"ac"]], {}),
        ([[b"RPUSH", b"l", b"ab"]], [[b"RPUSH", b"l", memoryview(b"ab")]], {}),
    ],
)
def test_sharing_arguments_does_not_change_the_decoded_batch(logged, known, options):
    data = encode_batch(1, 2, 3, 2, 3, logged, **options)
    shared, plain = decode_batch_sharing(memoryview(data), known or logged), decode_batch(data)
    assert shared == plain
    assert [[*map(type, args)] for args in shared.commands] == [[*map(type, args)] for args in plain.commands]


@pytest.mark.slow
def test_large_prepare_is_committed_once_after_a_change_of_leader(cluster):
    leader = replica_at(cluster, REPLICAS[0]).core.leader
    assert cluster.call(leader, ("RPUSH", "l", *ELEMENTS), within_ms=4000) == b":1000\r\n"
    client, cluster.doomed = cluster.connect(leader), leader
    cluster.send(leader, client, ("RENAME", "l", "o:l"))
    cluster.run(50)
    assert any(each.released for each in replica_at(cluster, leader).writes.inflight_batches.values())
    other = next(node for node in REPLICAS if node != leader)
    for _ in range(100):
        if replica_at(cluster, other).core.leader in (0, leader):
            cluster.run(50)
    cluster.cut = set()
    cluster.run(1500)
    assert cluster.received(leader, client) == b"+OK\r\n"
    assert cluster.call(other, ("LRANGE", "o:l", 0, -1), within_ms=4000) == encode(tuple(ELEMENTS))
    assert cluster.call(other, ("EXISTS", "l"), within_ms=4000) == b":0\r\n"
