"""Cursors of a change feed across splits, merges and changes of the replication mode."""

import random
from collections import Counter, defaultdict
from unittest import mock

import pytest
from msgspec.structs import replace
from tests.support.feed_consumer import Consumer, brief, cluster_with_feed, finish_migrations, run_until
from tests.support.memory_client import OK, Client, started

from comity.keyspaces import feeds, migrations
from comity.keyspaces.catalogue import ShardRange
from comity.node.control.feed_activation import FeedActivation
from comity.node.txn.commit.coordinator import OUTCOME_RESEND_MS

pytestmark = pytest.mark.slow
_confirm = FeedActivation.confirm


def catalogue_of(cluster):
    return next(iter(cluster.hosts.values())).metadata_group.catalogue


def confirm_except_for_workers(activation, numbers, on_progress=None):
    return on_progress is None and _confirm(activation, numbers)


def alter(cluster, client, options):
    assert client(f"KEYSPACE ALTER {options}") == OK
    finish_migrations(cluster)


@pytest.mark.parametrize("name", ["o", "default"])
def test_cursor_follows_a_split_and_a_merge_and_sees_no_copies(name):
    cluster = started(1)
    client = Client(cluster)
    assert name == "default" or client("KEYSPACE CREATE o") == OK
    assert client(f"CONFIG SET {feeds.setting_name(name)} yes") == OK
    late, waiting = Consumer(cluster, name), Consumer(cluster, name)
    for value, shards in enumerate((3, 2)):
        client.pipeline(*[f"SET o:{key} {value}" for key in range(9)])
        assert len(waiting.drain()) == 9
        waiting.send("BLOCK 0")
        alter(cluster, client, f"{name} SHARDS {shards}")
        client("SET o:marker 1")
        assert brief(waiting.receive()) == [(b"set", b"o:marker", b"1")]
    events = late.drain("COUNT 2")
    assert [event[b"value"] for event in events if event[b"key"] != b"o:marker"] == [b"0"] * 9 + [b"1"] * 9
    assert sorted(brief(Consumer(cluster, name, cursor="0").drain())) == sorted(brief(events))
    retired = [cluster.hosts[1].router.replicas[number] for number in catalogue_of(cluster).retired_groups()]
    assert [replica.count_keys()[0] for replica in retired] == [0] * 4
    assert client("DBSIZE") == 10


@pytest.mark.parametrize("setting", ["o:comity-changes-retention 1", "o:comity-changes no"])
def test_retired_groups_are_removed_when_their_events_are_no_longer_kept(setting):
    cluster, client = cluster_with_feed(nodes=1)
    consumer = Consumer(cluster)
    alter(cluster, client, "o SHARDS 2")
    assert len(catalogue_of(cluster).keyspaces) == 3
    client(f"CONFIG SET {setting}")
    run_until(cluster, lambda: len(catalogue_of(cluster).keyspaces) == 2)
    assert consumer.read().startswith("BADCURSOR")


def test_merge_of_an_old_shard_with_a_new_one_waits_for_the_earlier_split():
    cluster, client = cluster_with_feed("SHARDS 2", nodes=1)
    consumer, metadata = Consumer(cluster), cluster.hosts[1].metadata_group

    def write(value):
        for key in range(12):
            client(f"SET o:{key} {value}")

    def reshape(part, count):
        wanted = replace(migrations.current_spec(metadata.catalogue, "o", 1), part=part, shards=count)
        metadata.propose(migrations.with_desired_state(metadata.catalogue, "o", wanted), lambda _: None)
        cluster.turn(1)
        finish_migrations(cluster)

    write(0)
    shards = metadata.catalogue.shards["o"]
    reshape(ShardRange(shards.groups[:1], (shards.middle_slot_of(shards.groups[0]),)), 3)
    write(1)
    reshape(ShardRange(metadata.catalogue.shards["o"].groups[1:]), 2)
    write(2)
    assert len(metadata.catalogue.feeds["o"].handovers) == 2
    events = brief(consumer.drain("COUNT 1"))
    for key in range(12):
        assert [value for _, name, value in events if name == b"o:%d" % key] == [b"0", b"1", b"2"]


def test_target_that_has_trimmed_its_first_events_is_not_entered():
    cluster, client = cluster_with_feed(nodes=1)
    consumer = Consumer(cluster)
    alter(cluster, client, "o REPLICATION chain")
    client("CONFIG SET o:comity-changes-max-bytes 1")
    for value in range(3):
        client(f"SET o:a {value}")
    assert consumer.read().startswith("BADCURSOR")
    assert brief(Consumer(cluster, cursor="0").drain()) == [(b"set", b"o:a", b"2")]


def test_feed_that_begins_during_a_migration_ends_its_cursors_at_the_cutover():
    cluster = started(1)
    client = Client(cluster)
    with mock.patch.object(FeedActivation, "confirm", autospec=True, side_effect=confirm_except_for_workers):
        Client(cluster).send("KEYSPACE ALTER default SHARDS 2")
        assert client("CONFIG SET comity-changes yes") == OK
        consumer = Consumer(cluster, "default")
        assert catalogue_of(cluster).migrations
    finish_migrations(cluster)
    assert consumer.read().startswith("BADCURSOR")


def test_migration_whose_armed_targets_do_not_confirm_gets_new_ones():
    cluster, client = cluster_with_feed(nodes=1)
    client("SET o:a 1")
    consumer, coordinator = Consumer(cluster), cluster.hosts[1].reconciler.controller.migrations
    with mock.patch.object(coordinator, "are_recording", return_value=False):
        Client(cluster).send("KEYSPACE ALTER o SHARDS 2")
        run_until(cluster, lambda: feeds.is_armed(catalogue_of(cluster), "o"))
        targets = catalogue_of(cluster).migrations["o"].targets
        run_until(cluster, lambda: catalogue_of(cluster).migrations["o"].targets != targets)
    finish_migrations(cluster)
    client("SET o:b 2")
    assert brief(consumer.drain()) == [(b"set", b"o:b", b"2")]


def run_workload(seed):
    """Write, expire, migrate and crash at random. Each key's events must be exactly its changes."""
    rng = random.Random(seed)
    cluster, _ = cluster_with_feed("SHARDS 2 REPLICAS 3", nodes=4)
    consumer, events, crash_at, restart_at = Consumer(cluster), [], -1, {}
    writers = {node: Client(cluster, node) for node in cluster.hosts}
    consumer.send("BLOCK 20 COUNT 5")
    for step in range(600):
        writer = writers[rng.choice(sorted(cluster.hosts))]
        writer.send(f"INCR o:n{rng.randrange(8)}", f"SET o:t{step} 1 PX {rng.randrange(1, 60)}")
        if step % 100 == 20:
            mode = rng.choice(["raft", "raft", "chain", "primary-backup"])
            Client(cluster, writer.node).send(
                f"KEYSPACE ALTER o SHARDS {rng.randint(1, 3)} REPLICATION {mode}"
            )
            crash_at = step + rng.randrange(30)
        if step == crash_at and not restart_at and rng.random() < 0.6:
            cluster.kill(victim := rng.choice(sorted(cluster.hosts)))
            restart_at[step + rng.randrange(1, 60)] = victim
            if victim == consumer.client.node:
                consumer.move_to(rng.choice(sorted(cluster.hosts)))
                consumer.send("BLOCK 20")
        if node := restart_at.pop(step, None):
            cluster.start(node)
            writers[node] = Client(cluster, node)
        for reply in consumer.client.receive(within_ms=rng.choice([2, 2, 4, 30])):
            page = consumer.take(reply)
            assert isinstance(page, list) or page.startswith(("CLUSTERDOWN", "TRYAGAIN", "LOADING")), page
            events += page if isinstance(page, list) else []
            consumer.move_to(rng.choice(sorted(cluster.hosts)))
            consumer.send("BLOCK 20 COUNT 5")
    for node in restart_at.values():
        cluster.start(node)
    # Old shards stay until they have dropped the outcomes of a crashed coordinator's transactions.
    finish_migrations(cluster, within_ms=OUTCOME_RESEND_MS + 20_000)
    cluster.run(6000)
    consumer.move_to(1)
    events += consumer.drain()
    history = defaultdict(list)
    for op, key, value in brief(events):
        history[key].append((op, value))
    for number in range(8):
        final = int(consumer.client(f"GET o:n{number}"))
        assert [int(value) for _, value in history.pop(b"o:n%d" % number)] == list(range(1, final + 1))
    assert Counter(map(tuple, history.values())).keys() == {((b"set", b"1"), (b"expired", None))}
    assert consumer.client("DBSIZE") == 8
    assert catalogue_of(cluster).feeds["o"].handovers


@pytest.mark.soak_after_first
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.usefixtures("state_checks")
def test_each_change_appears_once_and_in_order_under_migrations_and_crashes(seed):
    run_workload(seed)
