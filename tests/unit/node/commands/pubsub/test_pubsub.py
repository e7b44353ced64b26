"""Pub/Sub: a message published on one node reaches the subscribers on every node, once and in order."""

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    return settled_cluster(Cluster(3))


def confirmation(word: str, channel: str, count: int) -> bytes:
    return b"*3\r\n" + encode((word, channel))[4:] + b":%d\r\n" % count


def subscribe(cluster: Cluster, node: int, command: str, *channels: str) -> int:
    client = cluster.connect(node)
    cluster.send(node, client, (command, *channels))
    expected = b"".join(
        confirmation(command.lower(), name, count) for count, name in enumerate(channels, start=1)
    )
    assert cluster.received(node, client) == expected
    return client


def test_messages_reach_every_node_in_order(cluster: Cluster) -> None:
    clients = {node: subscribe(cluster, node, "SUBSCRIBE", "news", "more") for node in (1, 2, 3)}
    publisher = cluster.connect(2)
    cluster.send(2, publisher, *(("PUBLISH", "news", number) for number in range(5)))
    cluster.run(5)
    assert cluster.received(2, publisher) == b":3\r\n" * 5
    expected = b"".join(encode(("message", "news", number)) for number in range(5))
    assert [cluster.received(node, client) for node, client in clients.items()] == [expected] * 3
    for node, client in clients.items():
        cluster.hosts[node].client_input.on_disconnect(client)
        cluster.turn(node)
    assert cluster.call(2, ("PUBLISH", "news", "x")) == b":0\r\n"
    assert cluster.call(2, ("PUBSUB", "CHANNELS")) == b"*0\r\n"


def test_pattern_and_shard_subscribers_get_their_own_message_types(cluster: Cluster) -> None:
    pattern = subscribe(cluster, 1, "PSUBSCRIBE", "n*s")
    sharded = subscribe(cluster, 3, "SSUBSCRIBE", "news")
    cluster.call(2, ("PUBLISH", "news", "a"), ("SPUBLISH", "news", "b"), ("PUBLISH", "old", "c"))
    assert cluster.received(1, pattern) == encode(("pmessage", "n*s", "news", "a"))
    assert cluster.received(3, sharded) == encode(("smessage", "news", "b"))
    assert cluster.call(1, ("PUBSUB", "NUMPAT")) == b":1\r\n"
    assert cluster.call(3, ("PUBSUB", "SHARDNUMSUB", "news")) == b"*2\r\n$4\r\nnews\r\n:1\r\n"


def test_resp2_subscriber_cannot_run_other_commands_until_it_unsubscribes(cluster: Cluster) -> None:
    client = subscribe(cluster, 1, "SUBSCRIBE", "a", "b")
    cluster.send(1, client, ("GET", "k"), ("PING",), ("UNSUBSCRIBE",), ("GET", "k"))
    cluster.run(5)
    rejected, _, rest = cluster.received(1, client).partition(b"\r\n")
    assert rejected.startswith(b"-ERR Can't execute 'get'")
    left = confirmation("unsubscribe", "a", 1) + confirmation("unsubscribe", "b", 0)
    assert rest == encode(("pong", "")) + left + b"$-1\r\n"


def test_resp3_subscriber_gets_its_own_message_after_the_publish_reply(cluster: Cluster) -> None:
    client = cluster.connect(1)
    cluster.send(1, client, ("HELLO", 3), ("SUBSCRIBE", "a"))
    cluster.received(1, client)
    cluster.call(2, ("PUBLISH", "a", "x"))
    cluster.send(1, client, ("SET", "k", "v"), ("PUBLISH", "a", "y"))
    cluster.run(20)
    messages = [encode(("message", "a", word)).replace(b"*", b">", 1) for word in "xy"]
    assert cluster.received(1, client) == messages[0] + b"+OK\r\n:1\r\n" + messages[1]


def test_a_message_published_in_a_transaction_is_sent(cluster: Cluster) -> None:
    client = subscribe(cluster, 1, "SUBSCRIBE", "t")
    cluster.call(2, ("MULTI",), ("SET", "k", 1), ("PUBLISH", "t", "x"), ("EXEC",))
    cluster.run(20)
    assert cluster.received(1, client) == encode(("message", "t", "x"))


def test_message_published_by_a_script_is_delivered(cluster: Cluster) -> None:
    client = subscribe(cluster, 3, "SUBSCRIBE", "s")
    text = "redis.call('SET', 'k', 1) return redis.call('PUBLISH', 's', 'x')"
    assert cluster.call(2, ("EVAL", text, 0)) == b":1\r\n"
    cluster.run(5)
    assert cluster.received(3, client) == encode(("message", "s", "x"))


def test_oversized_pattern_or_channel_name_is_rejected(cluster: Cluster) -> None:
    assert cluster.call(1, ("PSUBSCRIBE", "*" * 5000)).startswith(b"-ERR")
    assert cluster.call(1, ("PUBSUB", "CHANNELS", "*" * 5000)).startswith(b"-ERR a pattern can have at most")
    subscribe(cluster, 1, "PSUBSCRIBE", "*[ab][ab]" * 200 + "*")
    assert cluster.call(2, ("PUBLISH", "a" * 4096, "x")) == b":1\r\n"
    assert cluster.call(2, ("PUBLISH", "a" * 5000, "x")).startswith(b"-ERR a channel name")


@pytest.mark.parametrize(
    ("command", "events"),
    [
        (("SET", "k", 1), ["set"]),
        (("SETEX", "k", 9, 1), ["set", "expire"]),
        (("RENAME", "old", "k"), ["rename_from", "rename_to"]),
        (("LMOVE", "l", "k", "LEFT", "RIGHT"), ["lpop", "del", "rpush"]),
        (("EVAL", "redis.call('SADD', 'k', 1) redis.call('DEL', 'old')", 0), ["sadd", "del"]),
        (("MULTI",), ["hset", "incrby"]),
    ],
)
def test_keyspace_notifications_reach_subscribers_on_every_node(
    cluster: Cluster, command: tuple[str | int, ...], events: list[str]
) -> None:
    cluster.call(1, ("FLUSHALL",))
    cluster.call(1, ("MSET", "old", 1, "n", 1), ("RPUSH", "l", 1))
    assert cluster.call(1, ("CONFIG", "SET", "notify-keyspace-events", "EA")) == b"+OK\r\n"
    cluster.run(20)
    clients = {node: subscribe(cluster, node, "PSUBSCRIBE", "__key*") for node in (1, 2, 3)}
    rest = (("HSET", "h", "f", 1), ("INCR", "n"), ("EXEC",)) if command == ("MULTI",) else ()
    cluster.call(2, command, *rest)
    cluster.run(20)
    for node, client in clients.items():
        messages = cluster.received(node, client).split(b"__keyevent@0__:")[1:]
        assert [part.partition(b"\r\n")[0].decode() for part in messages] == events
        cluster.hosts[node].client_input.on_disconnect(client)
    assert cluster.call(1, ("CONFIG", "SET", "notify-keyspace-events", "")) == b"+OK\r\n"


def test_cross_shard_write_notifies_without_internal_command_names() -> None:
    cluster = Cluster(3)
    cluster.elect()
    cluster.call(1, ("KEYSPACE", "CREATE", "other", "REPLICATION", "raft"))
    cluster.run(1000)
    cluster.call(1, ("CONFIG", "SET", "notify-keyspace-events", "EA"), ("RPUSH", "list", 1))
    cluster.run(500)
    client = subscribe(cluster, 1, "PSUBSCRIBE", "__key*")
    cluster.call(2, ("RENAME", "list", "other:list"))
    cluster.run(200)
    messages = cluster.received(1, client).split(b"__keyevent@0__:")[1:]
    assert sorted(message.partition(b"\r\n")[0] for message in messages) == [b"rename_from", b"rename_to"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("command", "name", "count"),
    [
        ("SUBSCRIBE", "__keyspace@0__:watched", 1),
        ("SUBSCRIBE", "__keyevent@0__:set", 1),
        ("PSUBSCRIBE", "__keyevent@0__:set", 1),
        ("PSUBSCRIBE", "__keyspace@*", 1),
        ("PSUBSCRIBE", "*", 2),
        ("PSUBSCRIBE", "?_key*", 2),
        ("PSUBSCRIBE", "__key[es]*", 2),
        ("PSUBSCRIBE", "_\\_keyevent*", 1),
        ("PSUBSCRIBE", "__key", 0),
        ("PSUBSCRIBE", "news.*", 0),
        ("SUBSCRIBE", "news", 0),
        ("SSUBSCRIBE", "__keyevent@0__:set", 0),
    ],
)
def test_node_collects_changes_only_while_a_subscription_could_match_a_notification(
    cluster: Cluster, command: str, name: str, count: int
) -> None:
    for node, host in cluster.hosts.items():
        for number in [
            number for number, each in host.clients.connections.items() if each.subscriber.subscriptions
        ]:
            host.client_input.on_disconnect(number)
        cluster.turn(node)
    cluster.call(1, ("CONFIG", "SET", "notify-keyspace-events", "KEA"))
    cluster.call(1, ("SET", "watched", "before"))
    cluster.run(20)
    leaver, client = subscribe(cluster, 2, command, name), subscribe(cluster, 2, command, name)
    cluster.hosts[2].client_input.on_disconnect(leaver)
    assert [host.context.changes.enabled for host in cluster.hosts.values()] == [False, count > 0, False]
    cluster.call(1, ("SET", "watched", "after"))
    cluster.run(20)
    assert cluster.received(2, client).count(b"message\r\n") == count
    cluster.hosts[2].client_input.on_disconnect(client)
    cluster.turn(2)  # As on a server, a disconnect ends the fast path.
    assert not cluster.hosts[2].context.changes.enabled
    cluster.call(1, ("CONFIG", "SET", "notify-keyspace-events", ""))
