"""No subscriber gets a message after one that it has missed, even if it never hears from that node again."""

import pytest
from msgspec.structs import replace
from tests.support.memory_client import Client, TextClient
from tests.support.message_network import Network, publish_ms, subscriber, texts
from tests.support.settled_cluster import settled_cluster

from comity.formats.versions import SUPPORTED
from comity.node.runtime.messages.core import KIND_PUBLICATION
from comity.node.runtime.messages.publication import KIND_GAP_ACK, KIND_PUBLICATION_ACK

SCRIPT = "return redis.call('PUBLISH', 'news', ARGV[1])"


@pytest.fixture
def cluster():
    return settled_cluster(Network(3))


def isolate(cluster, node, is_up=False):
    for other in cluster.hosts.keys() - {node}:
        cluster.set_links(node, other, is_up)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("crashes", [False, True])
def test_third_node_passes_a_gap_across_a_broken_link(cluster, crashes):
    client, bystander = subscriber(cluster, 3), subscriber(cluster, 3, "SUBSCRIBE other")
    cluster.set_links(1, 3, is_up=False)
    assert publish_ms(cluster, 1, "PUBLISH news missed") <= 1000
    assert publish_ms(cluster, 1, "PUBLISH unheard m") == 0
    if crashes:
        cluster.kill(1)
    for node in (2, 3):
        publish_ms(cluster, node, "PUBLISH news later", f"PUBLISH other {node}")
    assert (texts(client), client.state.closing) == ([], True)
    assert (texts(bystander), bystander.state.closing) == (["2", "3"], False)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("restarted", [(), (1,), (1, 2)])
def test_isolated_node_holds_messages_until_it_knows_its_gaps(cluster, restarted):
    client, bystander = subscriber(cluster, 3), subscriber(cluster, 3, "SUBSCRIBE other")
    isolate(cluster, 3)
    publish_ms(cluster, 1, "PUBLISH news missed")
    TextClient(cluster, 3).send("PUBLISH news later", "PUBLISH other m")
    assert texts(client) == texts(bystander) == []
    for node in restarted:
        cluster.kill(node)
        cluster.restart(node)
    cluster.set_links(2, 3, is_up=True)
    cluster.run(300)
    assert (texts(client), client.state.closing) == ([], True)
    # A witness that has restarted cannot tell which channels have gaps.
    assert (texts(bystander), bystander.state.closing) == (([], True) if 2 in restarted else (["m"], False))


@pytest.mark.slow_after_first
@pytest.mark.parametrize("heals", [True, False])
def test_isolated_publisher_does_not_succeed_without_a_majority(cluster, heals):
    isolate(cluster, 1)
    client, publisher = subscriber(cluster, 3), TextClient(cluster, 1)
    publisher.send("PUBLISH news m", "PING")
    cluster.run(1500)
    assert publisher.replies() == []
    if heals:
        cluster.set_links(1, 2, is_up=True)
    cluster.run(200 if heals else cluster.hosts[1].context.request_timeout_ns // 1_000_000)
    assert (client.state.closing, publisher.state.closing) == (heals, False)
    isolate(cluster, 1, is_up=True)
    cluster.run(200)
    assert [str(each).split()[0] for each in publisher.replies()] == [
        "0" if heals else "INDETERMINATE",
        "PONG",
    ]
    assert client.state.closing


@pytest.mark.slow
@pytest.mark.parametrize(
    "commands",
    [
        ["MULTI", "PUBLISH news m", "EXEC"],
        ["CLIENT REPLY SKIP", "PUBLISH news m"],
    ],
    ids=["transaction", "skipped reply"],
)
def test_isolated_publisher_whose_message_has_no_reply_of_its_own_is_disconnected(cluster, commands):
    isolate(cluster, 1)
    (publisher := TextClient(cluster, 1)).send(*commands, "PUBSUB NUMPAT")
    cluster.run(cluster.hosts[1].context.request_timeout_ns // 1_000_000 + 1500)
    assert [each for each in publisher.replies() if each not in ("OK", "QUEUED")] == []
    assert publisher.state.closing


def test_subscription_waits_for_a_lost_peer_that_relies_on_the_counts(cluster):
    assert publish_ms(cluster, 1, "PUBLISH news unheard") == 0
    cluster.set_links(1, 3, is_up=False)
    (client := TextClient(cluster, 3)).send("SUBSCRIBE news")
    cluster.run(400)
    assert publish_ms(cluster, 1, "PUBLISH news unheard") == 0
    assert client.replies() == []
    cluster.run(101)
    assert client.replies() == [["subscribe", "news", 1]]
    publish_ms(cluster, 1, "PUBLISH news missed")
    assert client.state.closing


@pytest.mark.slow
def test_node_that_hears_nothing_delays_publishers_once(cluster):
    client = subscriber(cluster, 3)
    cluster.cut |= {(1, 3), (2, 3)}
    assert publish_ms(cluster, 1, "PUBLISH news 0") <= 1600
    cluster.run(800)
    assert [publish_ms(cluster, 1, f"PUBLISH news {each}") for each in (1, 2)] == [0, 0]
    cluster.cut.clear()
    cluster.run(300)
    assert (texts(client), client.state.closing) == ([], True)


@pytest.mark.slow
def test_node_that_crashes_while_frozen_disconnects_no_subscriber_elsewhere(cluster):
    client = subscriber(cluster, 1)
    cluster.freeze(3)
    cluster.run(4000)
    cluster.hosts[3], cluster.delayed = cluster.frozen.pop(3), []
    cluster.kill(3)
    cluster.restart(3)
    cluster.elect()
    cluster.run(1000)
    publish_ms(cluster, 3, "PUBLISH news m")
    assert (texts(client), client.state.closing) == (["m"], False)


def nodes_around_one_replica(cluster):
    """Create the keyspace `far`, and return the node that has it, and then the others."""
    assert Client(cluster)("KEYSPACE CREATE far REPLICAS 1") == b"OK"
    cluster.run(1000)
    return sorted(cluster.hosts, key=lambda node: -len(cluster.hosts[node].router.replicas))


@pytest.mark.slow
def test_proxied_script_whose_gap_finds_no_witness_has_an_unknown_outcome(cluster):
    replica, origin, target = nodes_around_one_replica(cluster)
    subscriber(cluster, target)
    cluster.hosts[target].peer_input.handlers[KIND_PUBLICATION] = lambda *_: True
    cluster.hosts[replica].peer_input.handlers[KIND_PUBLICATION_ACK] = lambda *_: True
    cluster.hosts[replica].peer_input.handlers[KIND_GAP_ACK] = lambda *_: True
    (publisher := TextClient(cluster, origin)).send(("EVAL", SCRIPT, 1, "far:k", "m"))
    cluster.run(cluster.hosts[replica].context.request_timeout_ns // 1_000_000 + 1500)
    assert [str(each).split()[0] for each in publisher.replies()] == ["INDETERMINATE"]
    assert not cluster.hosts[replica].clients.held_output._holds


def test_proxied_script_does_not_overtake_the_message_before_it(cluster):
    _, origin, target = nodes_around_one_replica(cluster)
    client, handlers = subscriber(cluster, target), cluster.hosts[target].peer_input.handlers
    handle = handlers[KIND_PUBLICATION]
    handlers[KIND_PUBLICATION] = lambda peer, *rest: peer == origin or handle(peer, *rest)
    (publisher := TextClient(cluster, origin)).send("PUBLISH news 1", ("EVAL", SCRIPT, 1, "far:k", 2))
    cluster.run(200)
    handlers[KIND_PUBLICATION] = handle
    cluster.run(300)
    assert (publisher.replies(), texts(client)) == ([1, 1], ["1", "2"])


def test_skipped_reply_to_a_delivered_message_stays_skipped(cluster):
    client, publisher = subscriber(cluster, 3), TextClient(cluster, 1)
    publisher.send("CLIENT REPLY SKIP", "PUBLISH news m", "PING")
    assert (publisher.replies(), texts(client)) == (["PONG"], ["m"])


@pytest.mark.slow
def test_node_that_stays_cut_off_refuses_messages_at_once_until_it_is_back(cluster):
    isolate(cluster, 1)
    (publisher := TextClient(cluster, 1)).send("PUBLISH news 1")
    cluster.run(cluster.hosts[1].context.request_timeout_ns // 1_000_000 + 1500)
    publisher.send("PUBLISH news 2")
    assert [str(each).split()[0] for each in publisher.replies()] == ["INDETERMINATE", "CLUSTERDOWN"]
    isolate(cluster, 1, is_up=True)
    assert publish_ms(cluster, 1, "PUBLISH news 3") == 0


class Servers(Network):
    """As on a server, each start raises the incarnation by a random step, and sends a handshake."""

    def configured(self, config):
        return replace(config, entropy=b"%d" % self.now_ns)

    def restart(self, node, is_heard=True):
        others = self.hosts.keys() - {node}
        self.cut |= {(node, other) for other in others}
        super().restart(node)
        for other in others if is_heard else ():
            self.hosts[other].peers.on_handshake(node, "", self.hosts[node].start_count, "", SUPPORTED)
            self.cut.discard((node, other))


@pytest.mark.slow
@pytest.mark.parametrize("has_unseen_life", [False, True])
def test_restart_that_interrupts_the_majority_disconnects_only_if_a_gap_may_be_forgotten(has_unseen_life):
    cluster = settled_cluster(Servers(3))
    client = subscriber(cluster, 1)
    cluster.kill(3)
    cluster.kill(2)
    cluster.run(1000)
    if has_unseen_life:
        cluster.restart(2, is_heard=False)
        cluster.run(100)
        cluster.kill(2)
    cluster.restart(2)
    assert cluster.hosts[2].context.incarnation > cluster.hosts[2].start_count
    cluster.run(1000)
    publish_ms(cluster, 2, "PUBLISH news m")
    assert (texts(client), client.state.closing) == (([], True) if has_unseen_life else (["m"], False))


class DistantNodes(Network):
    """Every frame takes `delay_ms`, once that is set."""

    delay_ms, under_way = 0, ()

    def turned(self, node, turn):
        if self.delay_ms:
            due_ns = self.now_ns + self.delay_ms * 1_000_000
            self.under_way += tuple((due_ns, node, *each) for each in turn.frames)
            turn.frames = []

    def run(self, milliseconds):
        for _ in range(0, milliseconds, 10):
            super().run(10)
            while self.under_way and self.under_way[0][0] <= self.now_ns:
                (_, *frame), self.under_way = self.under_way[0], self.under_way[1:]
                self.deliver_frame(*frame)


@pytest.mark.slow
@pytest.mark.ci_cases("600")
@pytest.mark.parametrize("round_trip_ms", [400, 600])
def test_distant_subscriber_gets_every_message(round_trip_ms):
    cluster = settled_cluster(DistantNodes(3))
    client, publisher = subscriber(cluster, 3), TextClient(cluster, 1)
    cluster.delay_ms = round_trip_ms // 2
    cluster.run(2000)
    publisher.send("PUBLISH unheard m")  # The ticks that count silence have then begun.
    cluster.run(90)
    for number in range(20):
        publisher.send(f"PUBLISH news {number}")
        cluster.run(170)
    cluster.run(2000)
    assert (texts(client), client.state.closing) == ([str(each) for each in range(20)], False)
    assert publisher.replies() == [0, *[1] * 20]
