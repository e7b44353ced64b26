"""Change feeds together with large values, lagging nodes, snapshots, missing plugins and wrong clocks."""

from unittest import mock

import pytest
from tests.support.feed_consumer import Consumer, brief, cluster_with_feed, finish_migrations, run_until
from tests.support.memory_client import OK, Client, started

from comity.node.control.migration.coordinator import MigrationCoordinator
from comity.node.runtime.config import NodeLimits
from comity.store.payloads.batches import encode_rewind

DAY_MS = 86_400_000
ELEMENTS = [b"%01000d" % number for number in range(700)]
SCRIPT = "redis.call('llen', KEYS[2]) redis.call('rpush', KEYS[1], unpack(ARGV))"


@pytest.mark.parametrize(
    ("keyspace", "command", "op"),
    [
        ("o", "RENAME list o:list", b"rename_to"),
        ("1", "MOVE list 1", b"move_to"),
        ("o", ["EVAL", SCRIPT, 2, "o:big", "list", *ELEMENTS], b"rpush"),
    ],
    ids=["rename", "move", "script"],
)
def test_value_that_reaches_its_shard_in_parts_gives_one_event(keyspace, command, op):
    cluster, client = cluster_with_feed(nodes=1)
    client.pipeline("CONFIG SET :db1:comity-changes yes", ["RPUSH", "list", *ELEMENTS])
    client(["RPUSH", "o:big", *ELEMENTS])
    consumer = Consumer(cluster, keyspace)
    client(command)
    assert [event[b"op"] for event in consumer.drain()] == [op]


@pytest.mark.slow
def test_node_that_has_not_learned_of_a_drop_skips_no_key_that_default_has_gained():
    cluster = started()
    leader = cluster.elect()
    behind, client = leader % 3 + 1, Client(cluster, leader)
    assert client.pipeline("KEYSPACE CREATE o", "KEYSPACE ALTER default SHARDS 2") == [OK, OK]
    finish_migrations(cluster)
    client.pipeline(f"KEYSPACE LEAD o {leader}", f"KEYSPACE LEAD default {leader}")
    assert client("CONFIG SET comity-changes yes") == OK
    consumer = Consumer(cluster, "default", behind)
    consumer.send("BLOCK 0")
    peer_input = cluster.hosts[behind].peer_input
    deliver = peer_input.on_frame

    def without_metadata(peer, envelopes):
        deliver(peer, [each for each in envelopes if each[0]])

    with mock.patch.object(peer_input, "on_frame", without_metadata):
        Client(cluster, leader).send("KEYSPACE DROP o DELETE")
        run_until(cluster, lambda: "o" not in cluster.hosts[leader].metadata_group.catalogue.shards)
        assert client("SET o:a 1") == OK
        cluster.run(20)
        assert "o" in cluster.hosts[behind].metadata_group.catalogue.shards
    assert brief(consumer.receive(within_ms=3000)) == [(b"set", b"o:a", b"1")]


def test_node_without_the_protocol_turns_on_no_feed_but_makes_other_changes():
    cluster, client = cluster_with_feed("REPLICATION chain", nodes=1)
    assert client("KEYSPACE CREATE other REPLICATION gossip") == OK
    metadata = cluster.hosts[1].metadata_group
    metadata.protocols = {"raft": metadata.protocols["raft"]}
    assert "not installed" in client("CONFIG SET other:comity-changes yes")
    assert client("CONFIG SET timeout 100") == OK


def step_clock(cluster, by_ms):
    cluster.wall_ms += by_ms
    cluster.run(20)


@pytest.mark.slow
@pytest.mark.parametrize("switch", ["yes", "no"])
def test_key_survives_when_the_source_of_a_migration_is_set_back_before_its_targets(switch):
    cluster, client = cluster_with_feed(nodes=1)
    host = cluster.hosts[1]
    client(f"CONFIG SET o:comity-changes {switch}")
    step_clock(cluster, DAY_MS)
    client("SET o:lock 1 EX 600")
    source = host.router.by_name[b"o"]
    with mock.patch.object(MigrationCoordinator, "_freeze", return_value=None):
        Client(cluster).send("KEYSPACE ALTER o SHARDS 2")
        cluster.run(100)
        step_clock(cluster, -DAY_MS)
        entry = encode_rewind(cluster.wall_ms, 3_600_000, host.context.format)
        source.core.propose(cluster.now_ns, host.context.next_request_id(), entry)
        client("SET o:other 1")
        cluster.run(100)
        client("COMITY.RESETCLOCK")
    finish_migrations(cluster)
    assert 590 < client("TTL o:lock") <= 600


@pytest.mark.slow
def test_group_that_was_retired_while_the_clock_was_ahead_is_removed_in_time():
    cluster, client = cluster_with_feed(nodes=1)
    client("CONFIG SET o:comity-changes-retention 1")
    step_clock(cluster, DAY_MS)
    client("KEYSPACE ALTER o SHARDS 2")
    finish_migrations(cluster)
    step_clock(cluster, -DAY_MS)
    metadata = cluster.hosts[1].metadata_group
    assert metadata.catalogue.retired_groups()
    run_until(cluster, lambda: not metadata.catalogue.retired_groups())


@pytest.mark.slow
def test_blocked_reader_gets_the_events_that_its_replica_receives_in_a_snapshot():
    cluster = started(
        bounds=NodeLimits(segment_bytes=4096, log_bytes=16_384, flush_interval_ns=1_000_000, backlog_bytes=1)
    )
    admin = Client(cluster)
    assert admin("KEYSPACE CREATE o OPTION keep_log_bytes 1000 OPTION max_log_bytes 1000") == OK
    assert admin("CONFIG SET o:comity-changes yes") == OK
    leader = cluster.hosts[1].router.by_name[b"o"].core.leader
    behind, client = leader % 3 + 1, Client(cluster, leader)
    consumer, machine = Consumer(cluster, node=behind), cluster.hosts[behind].router.by_name[b"o"].machine
    consumer.send("BLOCK 0")
    feed, keys = machine.feed, [b"o:%d" % number for number in range(40)]
    cluster.cut = {(leader, behind), (behind, leader)}
    for key in keys:
        client(["SET", key, bytes(1000)])
    cluster.cut = set()
    assert [event[b"key"] for event in consumer.receive() + consumer.drain()] == keys
    assert machine.feed is not feed
