"""COMITY.CHANGES and its settings, on the in-memory cluster."""

from functools import partial
from unittest import mock

import pytest
from msgspec import UNSET
from msgspec.structs import replace
from tests.support.feed_consumer import Consumer, brief, cluster_with_feed, finish_migrations, run_until
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster

from comity.node.groups.internal_requests import submit_or_fail
from comity.observe.metrics import render
from comity.placement.slots import slot_of
from comity.store.feed.records import FeedState, configure_command


def is_bad_cursor(reply):
    return isinstance(reply, str) and reply.startswith("BADCURSOR") and "start again" in reply


@pytest.mark.parametrize("protocol", [2, 3])
def test_event_has_all_fields(protocol):
    cluster = started(1)
    client = Client(cluster)
    assert client("CONFIG SET comity-changes yes") == OK
    consumer = Consumer(cluster, "default")
    consumer.client(f"HELLO {protocol}")
    client.pipeline("SET k v PXAT 1900000000000", "HSET h f v", "DEL k")
    first, second, third = consumer.read()
    assert abs(first.pop(b"time") - cluster.wall_ms) < 100
    assert len({first.pop(b"id"), second[b"id"], third[b"id"]}) == 3
    assert first == {
        b"op": b"set",
        b"key": b"k",
        b"type": b"string",
        b"expires": 1900000000000,
        b"value": b"v",
        b"slots": None,
        b"range": None,
    }
    assert (second[b"type"], second[b"value"], third[b"type"]) == (b"hash", None, b"none")
    assert consumer.read() == []
    assert len(Consumer(cluster, "0", cursor="0").read()) == 3


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup"])
def test_every_node_reads_the_same_events_also_without_a_replica(mode):
    cluster, client = cluster_with_feed(f"REPLICATION {mode} REPLICAS 2 SHARDS 3")
    cursor = Consumer(cluster).cursor
    client.pipeline(*[f"SET o:{number % 7} {number}" for number in range(30)])
    for node in cluster.hosts:
        events = Consumer(cluster, node=node, cursor=cursor).drain("COUNT 4")
        for key in range(7):
            values = [int(event[b"value"]) for event in events if event[b"key"] == b"o:%d" % key]
            assert values == list(range(key, 30, 7))


def test_count_never_splits_a_transaction_and_prefix_advances_the_cursor():
    cluster, client = cluster_with_feed(nodes=1)
    consumer = Consumer(cluster)
    client.pipeline("MULTI", "SET o:a1 1", "SET o:a2 2", "SET o:b 3", "EXEC")
    client("SET o:a3 4")
    assert [len(consumer.read("PREFIX o:a COUNT 1")) for _ in range(3)] == [2, 1, 0]
    client("SET o:b 5")
    assert consumer.read("PREFIX o:a") == consumer.read() == []


def test_flush_of_hash_shards_names_the_slots_of_each():
    cluster, client = cluster_with_feed("SHARDS 2", nodes=1)
    consumer = Consumer(cluster)
    client.pipeline("SET o:a 1", "SET o:b 1", "FLUSHALL")
    events = consumer.drain()
    assert sorted(event[b"slots"] for event in events if event[b"op"] == b"flush") == [
        [0, 8191],
        [8192, 16383],
    ]
    for at, event in enumerate(events):
        if event[b"key"]:
            later = [each[b"slots"] for each in events[at:] if each[b"slots"]]
            assert any(first <= slot_of(event[b"key"]) <= last for first, last in later)


def test_flush_of_range_shards_shows_no_bound_outside_the_prefix():
    cluster, client = cluster_with_feed("PARTITION range", nodes=1)
    client.pipeline(*[f"SET o:m{number} 1" for number in range(10, 50)], "KEYSPACE ALTER o SHARDS 2")
    finish_migrations(cluster)
    cursor = Consumer(cluster).cursor
    client.pipeline("FLUSHALL")

    def ranges(options):
        return [event[b"range"] for event in Consumer(cluster, cursor=cursor).drain(options)]

    _, middle = cluster.hosts[1].metadata_group.catalogue.shards["o"].starts
    assert sorted(ranges("")) == [[b"", middle], [middle, None]]
    assert sorted(ranges("PREFIX o:a"), key=str) == [[b"o:a", None], [b"o:a", b"o:a"]]


@pytest.mark.slow
def test_blocked_reader_is_woken_by_its_replica_and_sends_nothing_meanwhile():
    cluster, client = cluster_with_feed("SHARDS 2")
    consumer = Consumer(cluster, node=2)
    consumer.send("BLOCK 0 PREFIX o:a")
    client("SET o:other 1")
    rounds = cluster.hosts[2].metrics.read_rounds
    assert consumer.client.receive(within_ms=500) == []
    assert cluster.hosts[2].metrics.read_rounds - rounds <= 2  # The delivery watch.
    client("SET o:a 1")
    assert brief(consumer.receive(within_ms=10)) == [(b"set", b"o:a", b"1")]


@pytest.mark.slow
def test_blocked_reader_without_a_replica_gets_events_and_times_out():
    cluster, client = cluster_with_feed("REPLICAS 1 NODES 1")
    consumer = Consumer(cluster, node=3)
    consumer.send("BLOCK 5000")
    assert consumer.client.receive(within_ms=100) == []
    client("SET o:a 1")
    assert brief(consumer.receive(within_ms=300)) == [(b"set", b"o:a", b"1")]
    began_ms = cluster.wall_ms
    assert consumer.read("BLOCK 50") == []
    assert 50 <= cluster.wall_ms - began_ms < 70


def test_blocked_reader_can_be_unblocked_or_disconnected():
    cluster, client = cluster_with_feed(nodes=1)
    consumer, host = Consumer(cluster), cluster.hosts[1]
    client_id = consumer.client("CLIENT ID")
    consumer.send("BLOCK 0")
    assert b"blocked_clients:1" in client("INFO clients")
    assert client(f"CLIENT UNBLOCK {client_id}") == 1
    assert consumer.receive() == []
    consumer.send("BLOCK 0")
    assert client(f"CLIENT UNBLOCK {client_id} ERROR") == 1
    assert consumer.receive().startswith("UNBLOCKED")
    consumer.send("BLOCK 0")
    assert client(f"CLIENT KILL ID {client_id}") == 1
    client("SET o:a 1")
    assert not host.feed_readers.readers
    assert not any(replica.machine.blocked_keys for replica in host.router.log_replicas())


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup"])
def test_cursor_survives_a_failover_and_a_restart_of_all_nodes(mode):
    cluster, client = cluster_with_feed(f"REPLICATION {mode}")
    leader = cluster.hosts[1].router.by_name[b"o"].core.leader
    other = leader % 3 + 1
    consumer = Consumer(cluster, node=other)
    start = consumer.cursor
    client("SET o:a 1")
    assert len(consumer.read()) == 1
    consumer.send("BLOCK 0")
    cluster.kill(leader)
    assert Client(cluster, other)("SET o:a 2", within_ms=10_000) == OK
    assert brief(consumer.receive()) == [(b"set", b"o:a", b"2")]
    for node in list(cluster.hosts):
        cluster.kill(node)
    for node in (1, 2, 3):
        cluster.start(node)
    run_until(cluster, lambda: all(host.health()[0] for host in cluster.hosts.values()))
    assert [event[b"value"] for event in Consumer(cluster, node=leader, cursor=start).drain()] == [b"1", b"2"]


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "BLOCK 100", "BLOCK 0"])
def test_node_that_is_cut_off_fails_instead_of_reporting_no_changes(options):
    cluster, _ = cluster_with_feed()
    consumer = Consumer(cluster, node=3)
    cluster.cut = {(3, 1), (3, 2), (1, 3), (2, 3)}
    consumer.send(options)
    assert consumer.receive(within_ms=30_000).startswith("CLUSTERDOWN")


@pytest.mark.slow
def test_read_without_a_quorum_fails_after_one_request_timeout():
    cluster, _ = cluster_with_feed()
    consumer, context = Consumer(cluster, node=3), cluster.hosts[3].context
    cluster.cut = {(3, 1), (3, 2), (1, 3), (2, 3)}
    sent_ns = context.now_ns
    assert consumer.read().startswith("CLUSTERDOWN")
    assert context.now_ns - sent_ns < 1.5 * context.request_timeout_ns


def test_lagging_node_accepts_a_newer_cursor():
    cluster = started()
    leader = cluster.elect()
    behind, client = leader % 3 + 1, Client(cluster, leader)
    cluster.cut = {(leader, behind)}
    assert client("CONFIG SET comity-changes yes") == OK
    consumer = Consumer(cluster, "default", leader)
    client("SET k 1")
    consumer.move_to(behind)
    consumer.send()
    cluster.cut = set()
    assert brief(consumer.receive()) == [(b"set", b"k", b"1")]


@pytest.mark.slow
def test_trimming_rejects_only_the_cursors_that_would_miss_events():
    cluster, client = cluster_with_feed(nodes=1)
    client("CONFIG SET o:comity-changes-retention 1")
    slow, current = Consumer(cluster), Consumer(cluster)
    client("SET o:a 1")
    assert len(current.read()) == 1
    cluster.run(500)
    text = render(cluster.hosts[1])
    assert 0.3 < float(text.split('comity_changes_oldest_seconds{keyspace="o"} ')[1].split()[0]) < 0.52
    assert 'comity_changes_retained_bytes{keyspace="o"} 0' not in text
    run_until(cluster, lambda: not cluster.hosts[1].router.by_name[b"o"].machine.feed.retained_bytes)
    client("SET o:a 2")
    assert is_bad_cursor(slow.read())
    assert brief(current.read()) == brief(Consumer(cluster, cursor="0").read()) == [(b"set", b"o:a", b"2")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keyspace", "commands"),
    [
        ("o", ["CONFIG SET o:comity-changes no"]),
        ("o", ["CONFIG SET o:comity-changes no", "CONFIG SET o:comity-changes yes"]),
        ("o", ["KEYSPACE DROP o DELETE"]),
        ("o", ["KEYSPACE DROP o KEEP"]),
        ("o", ["KEYSPACE DROP o DELETE", "KEYSPACE CREATE o", "CONFIG SET o:comity-changes yes"]),
        ("default", ["KEYSPACE CREATE new"]),
        ("1", ["SWAPDB 1 2"]),
        ("1", ["SWAPDB 1 2", "SWAPDB 1 2"]),
    ],
)
def test_change_without_events_ends_cursors_and_waits(keyspace, commands):
    cluster, client = cluster_with_feed(nodes=1)
    client("CONFIG SET :db1:comity-changes yes :db2:comity-changes yes")
    if keyspace == "default":
        client("CONFIG SET comity-changes yes")
    Consumer(cluster, "2")
    idle, waiting = Consumer(cluster, keyspace), Consumer(cluster, keyspace)
    waiting.send("BLOCK 0")
    for command in commands:
        assert client(command) == OK
        finish_migrations(cluster)
    assert is_bad_cursor(waiting.receive())
    assert is_bad_cursor(idle.read())


def test_settings_of_a_skipped_catalogue_version_are_overwritten():
    cluster, _ = cluster_with_feed(nodes=1)
    Consumer(cluster)
    host = cluster.hosts[1]
    replica, catalogue = host.router.by_name[b"o"], host.metadata_group.catalogue
    sealed = replace(replica.machine.feed.settings, version=catalogue.version + 1, state=FeedState.SEALED)
    submit_or_fail(replica, [configure_command(sealed)], lambda _: None)
    cluster.turn(1)
    assert replica.machine.feed.settings == sealed
    host.reconciler.feeds.on_catalogue_changed(replace(catalogue, version=catalogue.version + 2))
    cluster.turn(1)
    run_until(cluster, lambda: replica.machine.feed.settings.state is FeedState.RECORDING, within_ms=100)


def test_foreign_and_damaged_cursors_are_rejected():
    cluster, client = cluster_with_feed(nodes=1)
    client("CONFIG SET comity-changes yes")
    cursor = Consumer(cluster).cursor
    changed = [cursor[:at] + bytes([cursor[at] ^ 1]) + cursor[at + 1 :] for at in range(len(cursor) - 1)]
    for text in [Consumer(cluster, "default").cursor, b"1", b"c", b"\xff", cursor[:-2], *changed]:
        assert is_bad_cursor(Consumer(cluster, cursor=text).read()), text


def test_cursor_of_another_cluster_with_the_same_history_is_rejected():
    consumers = []
    for entropy in (b"one", b"two"):
        with mock.patch.object(Cluster, "configured", side_effect=partial(replace, entropy=entropy)):
            consumers.append(Consumer(cluster_with_feed(nodes=1)[0]))
    consumers[0].cursor = consumers[1].cursor
    assert is_bad_cursor(consumers[0].read())


def test_catalogue_without_its_feeds_as_after_a_restore_starts_them_anew():
    cluster, client = cluster_with_feed(nodes=1)
    consumer, metadata = Consumer(cluster), cluster.hosts[1].metadata_group
    metadata.propose(replace(metadata.catalogue, feeds=UNSET), lambda _: None)
    client("SET o:a 1")
    assert is_bad_cursor(consumer.read())
    assert Consumer(cluster).read() == []


def test_feed_that_is_turned_off_frees_its_events_and_says_how_to_turn_it_on():
    cluster, client = cluster_with_feed(nodes=1)
    Consumer(cluster)
    client.pipeline("SET o:a 1", "CONFIG SET o:comity-changes no", "CONFIG SET comity-changes yes")
    assert cluster.hosts[1].router.by_name[b"o"].machine.feed.retained_bytes == 0
    assert client("COMITY.CHANGES o $").endswith("turn it on with CONFIG SET o:comity-changes yes")
    assert client("COMITY.CHANGES 3 0").endswith("CONFIG SET :db3:comity-changes yes")
    assert client("COMITY.CHANGES none $").startswith("ERR there is no keyspace 'none'")
    assert client("CONFIG SET :db99:comity-changes yes") == OK
    assert client("COMITY.CHANGES 99 $") == "ERR DB index is out of range"
    for options in ("COUNT 0", "COUNT x", "BLOCK -1", "BLOCK", "LIMIT 1"):
        assert client(f"COMITY.CHANGES default $ {options}").startswith("ERR")
    assert client([b"COMITY.CHANGES", b"\xff\r\n", b"$"]).startswith("ERR there is no keyspace")


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["gossip", "quorum", "paxos", "primary-backup OPTION mode async"])
def test_mode_without_the_guarantee_rejects_the_feed(mode):
    _, client = cluster_with_feed(nodes=1)
    assert "cannot have a change feed" in client(f"KEYSPACE ALTER o REPLICATION {mode}")
    assert client(f"KEYSPACE CREATE other REPLICATION {mode}") == OK
    assert "cannot have a change feed" in client("CONFIG SET other:comity-changes yes")


def test_feed_of_default_and_drop_with_keep_exclude_each_other():
    _, client = cluster_with_feed(nodes=1)
    assert "leave out the prefix" in client("CONFIG SET default:comity-changes yes")
    assert client("CONFIG SET comity-changes yes") == OK
    assert "KEEP" in client("KEYSPACE DROP o KEEP")
    assert client.pipeline("CONFIG SET comity-changes no", "KEYSPACE DROP o KEEP") == [OK, OK]
    assert "KEEP" in client("CONFIG SET comity-changes yes")


def test_user_must_be_able_to_read_the_whole_prefix():
    cluster, admin = cluster_with_feed(nodes=1)
    admin("CONFIG SET comity-changes yes :db1:comity-changes yes")
    assert admin("ACL SETUSER u on >p +@read %R~o:eu* %W~o:us* ~plain* db=0") == OK
    consumer = Consumer(cluster)
    user = consumer.client
    assert user("AUTH u p") == OK
    denied = ["o $", "o $ PREFIX o:e", "o $ PREFIX o:us", "o $ PREFIX o:eu PREFIX o", "default $"]
    for arguments in [*denied, "1 $ PREFIX plain", ":db1 $ PREFIX plain"]:
        assert user(f"COMITY.CHANGES {arguments}").startswith("NOPERM"), arguments
    assert user("COMITY.CHANGES default $ PREFIX plain")[1] == []
    assert admin(["ACL", "SETUSER", "u", b"~\xff*"]) == OK
    assert "no keyspace" in user(["COMITY.CHANGES", b"\xff", "$"])
    admin.pipeline("SET o:eu1 1", "SET o:us1 1")
    assert brief(consumer.read("PREFIX o:eu")) == [(b"set", b"o:eu1", b"1")]
    consumer.send("PREFIX o:eu BLOCK 0")
    admin.pipeline("ACL SETUSER u resetkeys", "SET o:eu2 1")
    assert consumer.receive().startswith("NOPERM")
