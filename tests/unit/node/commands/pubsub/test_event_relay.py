"""A node without a replica delivers each notification once and in order, or disconnects the subscriber."""

import random

import pytest
from tests.support.memory_client import OK, Client, started

from comity.keyspaces import migrations
from comity.node.commands.pubsub.event_source import EventSource
from comity.node.control.migration import coordinator
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.messages.event import KIND_ENTRY_EVENTS, KIND_EVENT_INTEREST
from comity.units import SECOND_NS


class Listening:
    """Five nodes, and a subscriber at one that has no replica of the keyspace `k`."""

    def __init__(self, options="", bounds=None, cluster=None):
        self.cluster = cluster = cluster or started(5, bounds=bounds)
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

    def hold(self, kind):
        """Delay the peer messages of one kind until the returned function is called."""
        held, hosts = [], self.cluster.hosts
        handlers = {node: host.peer_input.handlers[kind] for node, host in hosts.items()}
        for node, host in hosts.items():
            host.peer_input.handlers[kind] = lambda *message, node=node: held.append((node, message))

        def release():
            for node, host in hosts.items():
                host.peer_input.handlers[kind] = handlers[node]
            for node, message in held:
                handlers[node](*message)
                self.cluster.turn(node)

        return release

    def await_stage(self, name, stage):
        """Run until a keyspace's migration is in a stage, or has ended if that is None."""
        for _ in range(1000):
            self.cluster.run(20)
            migration = self.cluster.hosts[self.writer.node].metadata_group.catalogue.migrations.get(name)
            if (migration and migration.stage) == stage:
                return
        raise AssertionError(migration)

    @property
    def is_closed(self):
        return self.cluster.hosts[self.node].clients.connections[self.subscriber.connection].closing


@pytest.mark.slow
@pytest.mark.soak_after_first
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_subscriber_is_disconnected_after_a_gap():
    setup = Listening()
    setup.cluster.cut = {(holder, setup.node) for holder in setup.holders}
    setup.write([1])
    setup.cluster.run(100)
    setup.cluster.cut.clear()
    setup.write([2])
    setup.cluster.run(8000)
    assert (setup.heard(), setup.is_closed) == ([], True)


@pytest.mark.slow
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


@pytest.mark.slow
def test_consumer_that_a_read_or_claim_creates_is_announced_once():
    setup = Listening()
    setup.writer.pipeline("XADD k:s 1-1 f v", "XGROUP CREATE k:s g 0")
    setup.heard()
    for command in ("XREADGROUP GROUP g a STREAMS k:s >", "XCLAIM k:s g b 0 1-1", "XAUTOCLAIM k:s g c 0 0"):
        setup.writer.pipeline(command, command)
        assert setup.heard() == ["0__:xgroup-createconsumer k:s"]


@pytest.mark.slow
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
    setup.cluster.run(8000)
    assert setup.is_closed


@pytest.mark.slow
@pytest.mark.parametrize("change", ["ALTER k SHARDS 2", "DROP k DELETE"])
def test_subscriber_waits_for_the_late_events_of_a_removed_shard(change):
    setup = Listening()
    release = setup.hold(KIND_ENTRY_EVENTS)
    expected = setup.write([1])
    assert setup.writer(f"KEYSPACE {change}") == OK
    setup.cluster.run(4000)
    release()
    setup.cluster.run(8000)
    assert (setup.heard(), setup.is_closed) == (expected, False)


def stall(monkeypatch, step):
    monkeypatch.setattr(migrations, step, lambda *_: None)


@pytest.mark.slow
def test_subscriber_stays_if_replicas_learn_of_it_after_a_cutover(monkeypatch):
    setup = Listening()
    setup.subscriber("PUNSUBSCRIBE")
    setup.cluster.run(1100)
    release = setup.hold(KIND_EVENT_INTEREST)
    setup.subscriber("PSUBSCRIBE __keyevent@*")
    stall(monkeypatch, "finish")
    setup.writer.send("KEYSPACE DROP k DELETE")
    setup.await_stage("k", migrations.CLEARING)
    setup.cluster.run(200)
    release()
    monkeypatch.undo()
    setup.cluster.run(8000)
    assert not setup.is_closed


@pytest.mark.slow
def test_subscription_that_begins_during_a_freeze_continues_when_it_is_lifted(monkeypatch):
    setup = Listening()
    setup.subscriber("PUNSUBSCRIBE")
    setup.cluster.run(1100)
    stall(monkeypatch, "cut_over")
    Client(setup.cluster).send("KEYSPACE ALTER k SHARDS 2")
    setup.await_stage("k", migrations.FROZEN)
    setup.cluster.run(200)
    setup.subscriber("PSUBSCRIBE __keyevent@*")
    monkeypatch.setattr(migrations, "cut_over", lambda now, name, _: migrations.abort(now, name, "test"))
    assert setup.write([1]) == setup.heard()


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize(("replicas", "outage"), [(3, "cut off"), (5, "cut off"), (5, "late")])
@pytest.mark.parametrize(
    ("step", "stage"), [("cut_over", migrations.FROZEN), ("finish", migrations.CLEARING), (None, None)]
)
def test_events_of_a_shard_that_the_node_never_routed_to_are_not_lost_silently(
    monkeypatch, replicas, outage, step, stage
):
    # The deadline is longer than the outage, so that no other shard times out.
    setup = Listening(bounds=NodeLimits(request_deadline_ns=15 * SECOND_NS))
    cluster, host = setup.cluster, setup.cluster.hosts[setup.node]
    monkeypatch.setattr(coordinator, "CLEANUP_GRACE_NS", SECOND_NS // 2)
    stall(monkeypatch, "freeze")
    if outage == "cut off":
        cluster.cut = {pair for node in cluster.hosts for pair in [(node, setup.node), (setup.node, node)]}
        cluster.run(2000)
    setup.writer.send(f"KEYSPACE CREATE n REPLICAS {replicas}")
    setup.await_stage("n", migrations.COPYING)
    cluster.run(200)
    host.reconciler.adopt_catalogue = lambda: None
    monkeypatch.undo()
    setup.await_stage("n", None)
    writer = Client(cluster, setup.writer.node)
    assert writer("SET n:1 1") == OK
    if step:
        stall(monkeypatch, step)
    writer.send("KEYSPACE DROP n DELETE")
    cluster.run(500)
    setup.await_stage("n", stage)
    assert not setup.is_closed
    cluster.cut.clear()
    cluster.run(500)
    del host.reconciler.adopt_catalogue
    cluster.run(500)
    monkeypatch.undo()
    for _ in range(100):
        if setup.is_closed or setup.heard() == ["0__:set n:1"]:
            return
    pytest.fail("the subscriber has missed a notification")


@pytest.mark.slow
def test_subscriber_stays_if_its_node_learns_late_of_a_cancelled_migration(monkeypatch):
    setup = Listening()
    stall(monkeypatch, "freeze")
    Client(setup.cluster).send("KEYSPACE ALTER k SHARDS 2")
    setup.await_stage("k", migrations.COPYING)
    setup.cluster.run(200)
    reconciler = setup.cluster.hosts[setup.node].reconciler
    reconciler.adopt_catalogue = lambda: None
    Client(setup.cluster, setup.writer.node).send("CONFIG SET slowlog-max-len 5")
    monkeypatch.setattr(migrations, "freeze", lambda now, name, *_: migrations.abort(now, name, "test"))
    setup.await_stage("k", None)
    del reconciler.adopt_catalogue
    assert (setup.write([1]), False) == (setup.heard(), setup.is_closed)
