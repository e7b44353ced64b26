"""PUBLISH and PUBSUB count the subscribers of all nodes, also when nodes and links fail."""

import random
from collections import Counter

import pytest
from tests.support.memory_client import Client, TextClient
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.node.commands.pubsub import handlers as pubsub
from comity.node.runtime.messages import core as messages
from comity.node.runtime.request_memory import Use
from comity.store.compat import glob

FEED_KINDS = {messages.KIND_SUBSCRIBER_UPDATE, messages.KIND_SUBSCRIBER_ACK}


class RecordingCluster(Cluster):
    """A cluster that records the (receiver, envelope) of all messages about subscribers."""

    def __init__(self, *args, **options):
        self.sent = []
        super().__init__(*args, **options)

    def turned(self, node, turn):
        self.sent += [(peer, each) for peer, frame in turn.frames for each in frame if each[1] in FEED_KINDS]


@pytest.fixture
def cluster():
    return settled_cluster(RecordingCluster(3))


def subscriber(cluster, node, command="SUBSCRIBE news"):
    client = TextClient(cluster, node)
    client.send(command)
    assert client.replies()
    return client


def numsub(cluster, node, channel="news"):
    return TextClient(cluster, node).call(f"PUBSUB NUMSUB {channel}")[1]


def test_every_node_counts_channels_patterns_and_shard_channels_of_all_nodes(cluster):
    for node, command in enumerate(("SUBSCRIBE news", "PSUBSCRIBE n* x*", "SSUBSCRIBE news"), start=1):
        subscriber(cluster, node, command)
        subscriber(cluster, node % 3 + 1, command)
    for node in cluster.hosts:
        client = TextClient(cluster, node)
        assert client.call("PUBLISH news m") == 4
        assert client.call("SPUBLISH news m") == 2
        assert client.call("PUBSUB NUMSUB news other") == ["news", 2, "other", 0]
        assert client.call("PUBSUB SHARDNUMSUB news") == ["news", 2]
        assert client.call("PUBSUB CHANNELS") == client.call("PUBSUB SHARDCHANNELS n*") == ["news"]
        assert client.call("PUBSUB NUMPAT") == 2
        script = "return {redis.call('PUBLISH', 'news', 'm'), redis.call('SPUBLISH', 'news', 'm')}"
        assert cluster.call(node, ("EVAL", script, 0)) == b"*2\r\n:4\r\n:2\r\n"


@pytest.mark.parametrize("ending", ["UNSUBSCRIBE", "UNSUBSCRIBE news news", "RESET", "disconnect"])
def test_ended_subscription_is_no_longer_counted(cluster, ending):
    client = subscriber(cluster, 1)
    client.close() if ending == "disconnect" else client.send(ending)
    assert numsub(cluster, 2) == 0
    assert TextClient(cluster, 3).call("PUBSUB CHANNELS") == []


@pytest.mark.slow
def test_node_scope_and_cluster_port_count_only_local_subscribers(cluster):
    subscriber(cluster, 1)
    remote = subscriber(cluster, 2, "SUBSCRIBE news more")
    client = TextClient(cluster, 1)
    assert client.call("COMITY.SCOPE node") == "OK"
    for each in (client, TextClient(cluster, 1, clustered=True)):
        assert each.call("COMITY.SCOPE") == "node"
        assert each.call("PUBSUB NUMSUB news") == ["news", 1]
        assert each.call("PUBSUB CHANNELS") == ["news"]
        assert each.call("PUBLISH news m") == 1
        assert remote.replies() == [["message", "news", "m"]]
    client.call("RESET")
    assert client.call("PUBLISH news m") == 2


def test_confirmation_waits_for_every_peer_and_precedes_messages(cluster):
    cluster.cut.add((1, 3))
    client = TextClient(cluster, 1)
    client.send("SUBSCRIBE news", "SUBSCRIBE more")
    client.send("PING")
    (publisher := TextClient(cluster, 2)).send("PUBLISH news m")
    assert client.replies() == publisher.replies() == []
    cluster.cut.clear()
    other = subscriber(cluster, 1, "SUBSCRIBE other")  # Its update reveals the gap.
    confirmations = [["subscribe", "news", 1], ["subscribe", "more", 2]]
    assert client.replies() == [*confirmations, ["pong", ""], ["message", "news", "m"]]
    assert (numsub(cluster, 3), numsub(cluster, 3, "more")) == (1, 1)
    assert (other.replies(), publisher.replies()) == ([], [1])


def test_subscription_takes_effect_while_an_earlier_confirmation_waits(cluster):
    """Celery subscribes to each task's result, and does not wait for the confirmation."""
    client = subscriber(cluster, 1)
    cluster.cut |= {(1, 3), (3, 1)}
    client.send("UNSUBSCRIBE news")
    cluster.run(300)
    client.send("SUBSCRIBE result")
    (publisher := TextClient(cluster, 2)).send("PUBLISH result m")
    assert client.replies() == []
    cluster.run(201)
    assert publisher.replies() == [1]
    assert [reply[0] for reply in client.replies()] == ["unsubscribe", "subscribe", "message"]


def test_later_subscription_does_not_delay_an_earlier_confirmation(cluster):
    client = subscriber(cluster, 1)
    cluster.cut.add((1, 3))
    client.send("SUBSCRIBE first")
    cluster.run(300)
    cluster.cut.add((1, 2))
    client.send("SUBSCRIBE second")
    cluster.run(201)
    assert client.replies() == [["subscribe", "first", 2]]
    cluster.run(300)
    assert client.replies() == [["subscribe", "second", 3]]


def test_client_with_much_held_output_starts_no_command(cluster, monkeypatch):
    monkeypatch.setattr("comity.node.clients.held_output.MAX_HELD_BYTES", 10)
    client = subscriber(cluster, 1)
    cluster.cut.add((1, 3))
    client.send("SUBSCRIBE first")
    client.send("SUBSCRIBE second")
    assert numsub(cluster, 1, "second") == 0
    cluster.run(501)
    assert numsub(cluster, 1, "second") == 1


def test_hung_node_delays_one_confirmation_and_its_subscribers_expire(cluster):
    subscriber(cluster, 3)
    cluster.cut |= {(1, 3), (3, 1)}
    client = TextClient(cluster, 1)
    client.send("SUBSCRIBE news")
    cluster.run(499)
    assert client.replies() == []
    cluster.run(2)
    assert client.replies() == [["subscribe", "news", 1]]
    subscriber(cluster, 1)
    cluster.run(5000)
    assert [numsub(cluster, node) for node in (1, 2, 3)] == [2, 3, 1]
    cluster.cut.clear()
    cluster.run(1001)
    assert [numsub(cluster, node) for node in (1, 2, 3)] == [3, 3, 3]


def test_restarted_node_loses_its_subscribers_and_learns_the_others(cluster):
    subscriber(cluster, 1, "SUBSCRIBE news " + " ".join(f"c{number}" for number in range(2500)))
    subscriber(cluster, 3)
    cluster.kill(3)
    subscriber(cluster, 2)
    assert numsub(cluster, 1) == 2
    cluster.start(3)
    for node in (1, 2):
        cluster.turn(node)
    assert [numsub(cluster, node) for node in (1, 2, 3)] == [2, 2, 2]
    assert len(Client(cluster, 3)("PUBSUB CHANNELS")) == 2501


def test_counts_converge_after_lost_duplicated_and_reordered_updates():
    cluster, rng = settled_cluster(RecordingCluster(2)), random.Random(1)
    clients = [TextClient(cluster, 1) for _ in range(5)]
    subscriber(cluster, 1)
    for _ in range(200):
        cluster.cut = {link for link in ((1, 2), (2, 1)) if rng.random() < 0.3}
        rng.choice(clients).send(f"{rng.choice(['SUBSCRIBE', 'UNSUBSCRIBE'])} {rng.choice('abc')}")
        peer, envelope = rng.choice(cluster.sent)
        cluster.hosts[peer].peer_input.on_frame(3 - peer, [envelope])
        cluster.turn(peer)
    cluster.cut = set()
    cluster.run(1600)
    expected = Counter(name.decode() for each in clients for _, name in each.state.subscriber.subscriptions)
    assert expected
    assert [numsub(cluster, 2, name) for name in "abc"] == [expected[name] for name in "abc"]


def test_nodes_without_subscribers_send_nothing(cluster):
    assert cluster.sent == []
    subscriber(cluster, 1).close()
    cluster.run(1100)
    cluster.sent.clear()
    cluster.run(2100)
    assert cluster.sent == []


def test_single_node_confirms_and_counts_at_once():
    cluster = settled_cluster(Cluster(1))
    subscriber(cluster, 1)
    assert TextClient(cluster, 1).call("PUBLISH news m") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["CHANNELS", "CHANNELS *[13]", "NUMSUB c4 absent c1 c4 c0", "CHANNELS *[cd]*1"]
)
def test_long_listing_lets_others_go_first_and_has_the_same_reply(cluster, command, monkeypatch):
    monkeypatch.setattr(glob, "MAX_COMPARISONS", 4)  # The last pattern fails at the long name.
    monkeypatch.setattr(glob, "_compiled", glob._compiled.__wrapped__)
    subscriber(cluster, 1, "SUBSCRIBE c0 c1 c2")
    subscriber(cluster, 2, "SUBSCRIBE c2 c3 c4 long-c1")
    client, command, memory = Client(cluster), f"PUBSUB {command}", cluster.hosts[1].context.memory
    expected, pong = client.pipeline(command, "PING")
    monkeypatch.setattr(pubsub, "NAMES_PER_SLICE", 2)
    client.send(command, "PING")
    assert memory.share(Use.REPLIES) < memory.limit_bytes
    assert client.receive(2) == [expected, pong]
    assert memory.share(Use.REPLIES) == memory.limit_bytes
    assert str(client.pipeline("MULTI", command, "EXEC")[2][0]) == str(expected)
