"""A subscriber gets every message in real-time order, or is disconnected, whichever node or link fails."""

import pytest
from tests.support.memory_client import Client, TextClient
from tests.support.message_network import Network, publish_ms, subscriber, texts
from tests.support.settled_cluster import settled_cluster

from comity.node.commands.pubsub import channel_history, sender
from comity.node.runtime.messages.core import KIND_PUBLICATION
from comity.node.runtime.messages.publication import KIND_PUBLICATION_ACK

SCRIPT = "redis.call('SET', KEYS[1], 1) return redis.call('PUBLISH', 'news', 'm')"


@pytest.fixture
def cluster():
    return settled_cluster(Network(3))


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("subscribe", "publish"),
    [("SUBSCRIBE news", "PUBLISH"), ("PSUBSCRIBE n*", "PUBLISH"), ("SSUBSCRIBE news", "SPUBLISH")],
)
def test_frozen_node_delays_publishers_once_and_loses_the_subscribers_that_missed_messages(
    cluster, subscribe, publish
):
    frozen, healthy = subscriber(cluster, 3, subscribe), subscriber(cluster, 2, subscribe)
    bystander = subscriber(cluster, 3, "SUBSCRIBE other")
    cluster.freeze(3)
    assert 500 < publish_ms(cluster, 1, f"{publish} news 0") <= 1000
    for number in range(1, 8):
        assert publish_ms(cluster, 1, f"{publish} news {number}") == 0
        cluster.run(1000)
    cluster.resume()
    assert [each.state.closing for each in (frozen, healthy, bystander)] == [True, False, False]
    assert (texts(frozen), texts(healthy)) == ([], list("01234567"))
    again = subscriber(cluster, 3, subscribe)
    assert publish_ms(cluster, 1, f"{publish} news 8") == 0
    assert texts(again) == ["8"]


def test_fast_clock_of_the_publisher_does_not_hide_a_gap_from_a_new_subscriber(cluster, monkeypatch):
    report = channel_history.ChannelHistory.report
    began_ns = cluster.hosts[1].context.now_ns

    def by_fast_clock(history, now_ns):
        return report(history, now_ns + (now_ns - began_ns) // 100)

    monkeypatch.setattr(channel_history.ChannelHistory, "report", by_fast_clock)
    client = subscriber(cluster, 3)
    cluster.freeze(3)
    publish_ms(cluster, 1, "PUBLISH news m")
    cluster.run(500)
    cluster.resume()
    assert (texts(client), client.state.closing) == ([], True)


def test_short_freeze_only_delays_the_reply(cluster):
    client, publisher = subscriber(cluster, 3), TextClient(cluster, 1)
    cluster.freeze(3)
    publisher.send("PUBLISH news m")
    cluster.run(600)
    assert publisher.replies() == []
    cluster.resume()
    assert (publisher.replies(), texts(client), client.state.closing) == ([1], ["m"], False)


def test_frozen_publishing_node_does_not_give_up_on_its_peers(cluster):
    client, publisher = subscriber(cluster, 3), TextClient(cluster, 1)
    cluster.stalled.add((1, 3))
    publisher.send("PUBLISH news m")
    cluster.freeze(1)
    cluster.run(3000)
    cluster.resume()
    cluster.run(1100)
    assert (publisher.replies(), texts(client), client.state.closing) == ([1], ["m"], False)


def test_neither_an_abandoned_message_nor_a_later_one_is_delivered(cluster):
    client = subscriber(cluster, 3)
    publish_ms(cluster, 1, "PUBLISH news 0")
    cluster.stalled.add((1, 3))
    publish_ms(cluster, 1, "PUBLISH news 1")
    publish_ms(cluster, 2, "PUBLISH news 2")
    cluster.resume()
    assert (texts(client), client.state.closing) == (["0"], True)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "commands",
    [
        [("EVAL", SCRIPT, 1, "k")],
        [("EVAL", SCRIPT, 2, "k", "other:k")],
        [("EVAL", "return redis.call('PUBLISH', 'news', 'm')", 0)],
        ["MULTI", "SET k v", "PUBLISH news m", "EXEC"],
        ["SET other:k v", ("EVAL", SCRIPT, 1, "k"), "GET other:k"],
    ],
    ids=["script", "across shards", "without keys", "transaction", "pipeline"],
)
def test_reply_of_a_script_or_transaction_waits_for_delivery(cluster, commands):
    assert Client(cluster)("KEYSPACE CREATE other REPLICATION raft") == b"OK"
    cluster.run(1000)
    client, node = subscriber(cluster, 3), cluster.hosts[1].default.core.leader % 3 or 1
    receiver, hidden = cluster.hosts[3].peer_input.handlers, []
    on_publication, receiver[KIND_PUBLICATION] = receiver[KIND_PUBLICATION], lambda *each: hidden.append(each)
    (publisher := TextClient(cluster, node)).send(*commands)
    cluster.run(1500)
    early = publisher.replies()
    assert hidden
    assert len(early) < len(commands)
    receiver[KIND_PUBLICATION] = on_publication
    cluster.run(500)
    assert (len(early + publisher.replies()), texts(client)) == (len(commands), ["m"])


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("down_ms", "is_closed"), [(300, False), (1500, True)])
def test_reset_link_loses_nothing_or_disconnects(cluster, down_ms, is_closed):
    client = subscriber(cluster, 3)
    cluster.set_links(1, 3, is_up=False)
    TextClient(cluster, 1).send("PUBLISH news m")
    cluster.run(down_ms)
    cluster.set_links(1, 3, is_up=True)
    assert (texts(client), client.state.closing) == ([] if is_closed else ["m"], is_closed)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("further_channels", [0, 3])
def test_subscription_that_a_peer_did_not_know_is_closed_only_if_it_may_have_missed_a_message(
    cluster, further_channels, monkeypatch
):
    monkeypatch.setattr(channel_history, "MAX_CHANNELS", 2)
    earlier = subscriber(cluster, 3, "SUBSCRIBE earlier")
    publish_ms(cluster, 1, "PUBLISH quiet before")
    cluster.set_links(1, 3, is_up=False)
    cluster.run(500)
    missing, quiet = subscriber(cluster, 3), subscriber(cluster, 3, "SUBSCRIBE quiet")
    cluster.run(10)
    publish_ms(cluster, 1, "PUBLISH news m", *(f"PUBLISH c{each} m" for each in range(further_channels)))
    is_forgotten = further_channels > 0
    assert [each.state.closing for each in (earlier, missing, quiet)] == [is_forgotten, True, is_forgotten]


@pytest.mark.parametrize("node", [2, 3])
def test_message_to_an_unconfirmed_subscriber_has_no_reply_until_every_node_knows_of_it(cluster, node):
    cluster.stalled.add((3, 1))
    client, publisher = TextClient(cluster, 3), TextClient(cluster, node)
    client.send("SUBSCRIBE news")
    publisher.send("PUBLISH news 1")
    assert publisher.replies() == []
    cluster.resume()
    assert publisher.replies() == [1]
    publish_ms(cluster, 1, "PUBLISH news 2")
    assert texts(client)[1:] == ["1", "2"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("ending", ["kill", "stop", "stop and vanish"])
def test_restart_disconnects_no_subscriber_elsewhere_and_delays_no_publisher(cluster, ending):
    client, _ = subscriber(cluster, 1), subscriber(cluster, 3)
    cluster.hosts[1].peers.announced_incarnations[3] = cluster.hosts[3].incarnation
    publish_ms(cluster, 3, "PUBLISH news 0")
    if ending != "kill":
        cluster.hosts[3].stop(0)
        while not cluster.hosts[3].stopped:
            cluster.turn(3)
            cluster.run(50)
    cluster.kill(3)
    if ending == "stop and vanish":
        cluster.hosts[1].peers.link_down(3, refused=False)
    assert publish_ms(cluster, 2, "PUBLISH news 1") == 0
    meanwhile = subscriber(cluster, 2)
    cluster.run(4000)
    cluster.restart(3)
    returned = subscriber(cluster, 3)
    publish_ms(cluster, 3, "PUBLISH news 2")
    publish_ms(cluster, 2, "PUBLISH news 3")
    cluster.run(2000)
    assert [texts(each) for each in (client, meanwhile, returned)] == [list("0123"), list("23"), list("23")]
    assert not any(each.state.closing for each in (client, meanwhile, returned))


@pytest.mark.slow
def test_node_that_crashes_while_cut_off_disconnects_subscribers_but_not_those_of_notifications(cluster):
    client, notified = subscriber(cluster, 1), subscriber(cluster, 1, "PSUBSCRIBE __keyspace@0__:*")
    cluster.hosts[1].peers.announced_incarnations[3] = cluster.hosts[3].incarnation
    cluster.set_links(1, 3, is_up=False)
    publish_ms(cluster, 3, "PUBLISH news m")
    cluster.run(2500)
    cluster.kill(3)
    cluster.run(1000)
    assert (client.state.closing, notified.state.closing) == (True, False)


def test_pipeline_is_sent_at_once_with_one_acknowledgement_and_only_to_subscribers(cluster):
    client = subscriber(cluster, 3)
    publish_ms(cluster, 1, "PUBLISH news first")
    cluster.kinds.clear()
    assert publish_ms(cluster, 1, *(f"PUBLISH {name} m" for name in ["news", "unheard"] * 10)) == 0
    sent = [each for each in cluster.kinds if each[2] in (KIND_PUBLICATION, KIND_PUBLICATION_ACK)]
    assert sent == [(1, 3, KIND_PUBLICATION)] * 10 + [(3, 1, KIND_PUBLICATION_ACK)]
    assert len(texts(client)) == 11


def test_publisher_starts_no_command_while_much_is_unacknowledged(cluster, monkeypatch):
    monkeypatch.setattr(sender, "CROWDED_BYTES", 1000)
    local, remote = subscriber(cluster, 1), subscriber(cluster, 3)
    cluster.stalled.add((1, 3))
    TextClient(cluster, 1).send(*[f"PUBLISH news {'x' * 400}"] * 5)
    assert len(texts(local)) == 2
    cluster.resume()
    assert (len(texts(local)), len(texts(remote))) == (3, 5)
