"""Many readers that wait at one node, and how soon a follower wakes them."""

from unittest import mock

import pytest
from tests.support.feed_consumer import Consumer, brief, cluster_with_feed
from tests.support.memory_client import OK, Client

from comity.store.feed.log import FeedLog


def waiting(cluster, options):
    consumer = Consumer(cluster)
    consumer.send(f"BLOCK 0 {options}")
    return consumer


def test_write_is_read_once_for_all_readers_and_answers_only_those_of_its_prefix():
    cluster, client = cluster_with_feed(nodes=1)
    matching = [waiting(cluster, "PREFIX o:m") for _ in range(5)]
    others = {prefix: waiting(cluster, f"PREFIX {prefix}") for prefix in ("o:a", "o:m1x", "o:z")}
    with mock.patch.object(FeedLog, "read", autospec=True, side_effect=FeedLog.read) as read:
        client("MSET o:m1 1 o:b 1")
        for consumer in matching:
            assert brief(consumer.receive()) == [(b"set", b"o:m1", b"1")]
    assert read.call_count == 2  # The changed keys, and the page.
    client("MSET o:z 2 o:m1x 2 o:a 2")
    for prefix, consumer in others.items():
        assert brief(consumer.receive()) == [(b"set", prefix.encode(), b"2")]


@pytest.mark.slow
def test_flush_wakes_the_readers_of_all_prefixes():
    cluster, client = cluster_with_feed(nodes=1)
    client.pipeline("SET o:k 1")
    consumers = [waiting(cluster, f"PREFIX {prefix}") for prefix in ("o:a", "o:z")]
    client("FLUSHALL")
    assert [brief(each.receive()) for each in consumers] == [[(b"flush", None, None)]] * 2


def test_reply_is_not_shared_with_another_protocol_or_a_user_who_has_lost_access():
    cluster, admin = cluster_with_feed(nodes=1)
    assert admin("ACL SETUSER u on >p +@read ~o:*") == OK
    first, newer, user = waiting(cluster, "PREFIX o:"), Consumer(cluster), Consumer(cluster)
    newer.client("HELLO 3")
    user.client("AUTH u p")
    for consumer in (newer, user):
        consumer.send("BLOCK 0 PREFIX o:")
    admin.pipeline("ACL SETUSER u resetkeys", "SET o:a 1")
    events = [each.client.receive()[0][1][0] for each in (first, newer)]
    assert list(map(type, events)) == [list, dict]
    assert user.receive().startswith("NOPERM")


@pytest.mark.slow
@pytest.mark.ci_cases("primary-backup")
@pytest.mark.parametrize("mode", ["raft", "primary-backup"])
def test_follower_with_a_reader_learns_of_commits_at_once(mode):
    cluster, _ = cluster_with_feed(f"REPLICATION {mode} OPTION eager_commit false")
    leader = cluster.hosts[1].router.by_name[b"o"].core.leader
    consumer, client = Consumer(cluster, node=leader % 3 + 1), Client(cluster, leader)
    cluster.run(1100)
    consumer.send("BLOCK 0")
    cluster.run(1)
    client.send("SET o:a 1")
    cluster.run(1)
    assert b"o:a" in cluster.received(consumer.client.node, consumer.client.connection)


def test_large_entry_is_announced_and_encoded_once_off_the_event_loop(monkeypatch):
    monkeypatch.setattr("comity.node.feed.readers.MAX_INLINE_EVENTS", 2)
    monkeypatch.setattr("comity.store.feed.records.LARGE_PAGE_BYTES", 40)
    cluster, client = cluster_with_feed(nodes=1)
    consumers, context = [waiting(cluster, "COUNT 1") for _ in range(3)], cluster.hosts[1].context
    with (
        mock.patch.object(context, "offload") as offload,
        mock.patch.object(context.timeout_extension, "on_progress") as announce,
    ):
        client("MSET o:a 1 o:b 1 o:c 1")
        assert client("GET o:a") == b"1"
    assert offload.call_count == 1
    assert announce.call_args.args[0] > 0
    context.offload(*offload.call_args.args)
    cluster.turn(1)
    for consumer in consumers:
        assert brief(consumer.receive()) == [(b"set", key, b"1") for key in (b"o:a", b"o:b", b"o:c")]
