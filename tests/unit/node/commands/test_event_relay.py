"""A node without a replica delivers each notification once and in order, or disconnects the subscriber."""

import random

import pytest
from tests.support.memory_client import OK, Client, started

from comity.node.commands.event_source import EventSource


class Listening:
    """Five nodes, and a subscriber at one that has no replica of the keyspace `k`."""

    def __init__(self, options=""):
        self.cluster = cluster = started(5)
        assert Client(cluster)("CONFIG SET notify-keyspace-events EA comity-balance no") == OK
        assert Client(cluster)(f"KEYSPACE CREATE k REPLICAS 3 {options}") == OK
        cluster.run(1000)
        self.holders = cluster.hosts[1].metadata_group.catalogue.keyspaces["k"].nodes
        self.node, other = sorted(set(cluster.hosts) - set(self.holders))
        self.subscriber, self.writer = Client(cluster, self.node), Client(cluster, other)
        assert self.writer("SET k:earlier 1") == OK
        self.subscriber("PSUBSCRIBE __keyevent@*")

    def heard(self):
        self.cluster.run(200)
        return [(each[2][11:] + b" " + each[3]).decode() for each in self.subscriber.receive(0)]

    def write(self, numbers):
        for number in numbers:
            assert self.writer(f"SET k:{number} 1") == OK
        return [f"0__:set k:{number}" for number in numbers]

    @property
    def is_closed(self):
        return self.cluster.hosts[self.node].clients.connections[self.subscriber.connection].closing


@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup"])
def test_events_continue_through_lost_messages_and_a_crash(mode):
    setup, rng, expected = Listening(f"REPLICATION {mode}"), random.Random(1), []
    for number in range(10):
        setup.cluster.cut = {(holder, setup.node) for holder in rng.sample(setup.holders, 2)}
        expected += setup.write([number])
        setup.cluster.run(30)
    setup.cluster.cut.clear()
    setup.cluster.kill(setup.holders[0])
    setup.cluster.run(8000)
    expected += setup.write(range(10, 13))
    assert (setup.heard(), setup.is_closed) == (expected, False)


def test_events_of_new_databases_and_shards_arrive():
    setup, expected = Listening(), []
    for database in range(1, 5):
        assert Client(setup.cluster, 1, database)("SET key 1 PX 20") == OK
        setup.cluster.run(1200)
        assert setup.heard() == [f"{database}__:{event} key" for event in ("set", "expire", "expired")]
    Client(setup.cluster).send("KEYSPACE ALTER k SHARDS 4")
    for number in range(60):
        expected += setup.write([number])
        setup.cluster.run(50)
    setup.cluster.run(8000)
    assert len(setup.cluster.hosts[1].metadata_group.catalogue.shard_maps()["k"].groups) == 4
    assert (setup.heard(), setup.is_closed) == (expected, False)


def test_subscriber_is_disconnected_after_a_gap():
    setup = Listening()
    setup.cluster.cut = {(holder, setup.node) for holder in setup.holders}
    setup.write([1])
    setup.cluster.run(100)
    setup.cluster.cut.clear()
    setup.write([2])
    setup.cluster.run(8000)
    assert (setup.heard(), setup.is_closed) == ([], True)


def test_broadcast_tracking_follows_acls_and_costs_nothing_afterwards():
    setup = Listening()
    assert setup.writer("ACL SETUSER app on >secret ~k:a* +@all") == OK
    cache = Client(setup.cluster, setup.node)
    cache.pipeline("HELLO 3 AUTH app secret", "CLIENT TRACKING ON BCAST PREFIX k:")
    setup.write(["a", "b"])
    assert cache.receive(2, within_ms=200) == [[b"invalidate", [b"k:a"]]]
    cache("CLIENT TRACKING OFF")
    setup.subscriber.send("PUNSUBSCRIBE")
    setup.cluster.run(1100)
    assert not any(host.context.changes.enabled for host in setup.cluster.hosts.values())


def test_consumer_that_a_read_or_claim_creates_is_announced_once():
    setup = Listening()
    setup.writer.pipeline("XADD k:s 1-1 f v", "XGROUP CREATE k:s g 0")
    setup.heard()
    for command in ("XREADGROUP GROUP g a STREAMS k:s >", "XCLAIM k:s g b 0 1-1", "XAUTOCLAIM k:s g c 0 0"):
        setup.writer.pipeline(command, command)
        assert setup.heard() == ["0__:xgroup-createconsumer k:s"]


def test_subscriber_is_disconnected_if_the_last_events_of_a_removed_shard_are_lost(monkeypatch):
    setup, send = Listening(), EventSource._send
    old = setup.cluster.hosts[1].metadata_group.catalogue.keyspaces["k"].number

    def send_unless_old(source, peer, replica, *args, **options):
        if replica.number != old:
            send(source, peer, replica, *args, **options)

    assert setup.write([1]) == setup.heard()
    monkeypatch.setattr(EventSource, "_send", send_unless_old)
    setup.write([2])
    assert Client(setup.cluster)("KEYSPACE ALTER k SHARDS 2") == OK
    setup.cluster.run(3000)
    assert setup.is_closed
