"""A later command's reply or error does not overtake an earlier one's."""

import pytest
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.node.groups.log.reads import ReadPipeline
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import MOVED
from comity.node.runtime.messages import core as messages

OVERSIZED = ("SET", "vault:a", bytes(5 << 20))


def hold_messages(monkeypatch, kind, word):
    """Keep the messages of a kind that contain a word from being sent, and return the list of them."""
    send, held = NodeContext.send, []

    def send_or_hold(self, peer, number, own_kind, body):
        if own_kind == kind and word in body:
            held.append((self, peer, number, kind, body))
        else:
            send(self, peer, number, own_kind, body)

    monkeypatch.setattr(NodeContext, "send", send_or_hold)
    return held


@pytest.mark.slow
def test_timeout_of_a_later_batch_does_not_overtake_carried_over_commands(monkeypatch):
    cluster = settled_cluster(Cluster(3))
    client = Client(cluster, cluster.elect() % 3 + 1)
    assert client("BF.RESERVE seen 1e-30 10000") == OK
    hold_messages(monkeypatch, messages.KIND_FORWARD, b"late")
    spend_budget = ["BF.MADD seen " + " ".join(map(str, range(3000))), "BF.ADD seen x"]
    client.send(*spend_budget, *["INCR early"] * 1022, *["INCR late"] * 300)
    replies = client.receive(1324, 12000)
    assert all(str(reply).startswith("INDETERMINATE") for reply in replies[1024:])
    assert Client(cluster)("GET late") is None


@pytest.mark.slow
def test_park_timeout_does_not_overtake_the_executed_start_of_a_proxied_pipeline():
    cluster = started()
    client, host = Client(cluster), cluster.hosts[1]
    assert client.pipeline("KEYSPACE CREATE far REPLICAS 2 NODES 2,3", "SET far:a 10") == [OK, OK]
    proxy = host.router.tables[0].route_key(b"far:a")
    cluster.cut = {(1, 2), (1, 3)}  # The test answers in place of the replicas.
    client.send("INCR far:a", "INCR far:b")
    deadline_ns, is_late = cluster.now_ns + host.context.request_timeout_ns, False
    while not is_late:
        cluster.run(1)
        for number, inflight in list(proxy.requests.items()):
            is_late = cluster.now_ns > deadline_ns
            replies = [b":11\r\n" if is_late else MOVED, MOVED]
            relayed = messages.Relayed(host.context.incarnation, number, replies, b"")
            host.set_time(cluster.now_ns, cluster.wall_ms)
            proxy.on_message(inflight.target, messages.KIND_RELAYED, messages.encode(relayed))
            cluster.turn(1)
    assert client.receive()[0] == 11


@pytest.mark.slow
def test_cross_shard_command_behind_a_rerouted_one_is_executed_once(monkeypatch):
    cluster = settled_cluster(Cluster(3))
    client, admin = Client(cluster), Client(cluster, 2)
    assert admin("KEYSPACE ALTER default SHARDS 2 REPLICAS 2 NODES 2,3") == OK
    cluster.run(2000)
    assert admin("RPUSH {x}from a b c") == 3
    # The pipeline is routed before `new` exists. It has too many writes to be wrapped in CLIENT ONCE.
    held = hold_messages(monkeypatch, messages.KIND_RELAY, b"LMOVE")
    client.send("GET {x}n", "LMOVE {x}from new:{x}to LEFT RIGHT", *["INCR {x}n"] * 16)
    assert admin("KEYSPACE CREATE new") == OK
    cluster.run(1500)
    monkeypatch.undo()

    def reroute_once(self, now_ns):  # As when the next catalogue arrives.
        monkeypatch.undo()
        self.requeue_unsent()

    monkeypatch.setattr(ReadPipeline, "start_round", reroute_once)
    (message,) = held
    NodeContext.send(*message)
    cluster.turn(1)
    replies = client.receive(18)
    assert (replies[:3], admin("LRANGE new:{x}to 0 -1")) == ([None, b"a", 1], [b"a"])


@pytest.mark.slow
def test_oversized_byzantine_command_is_rejected_after_the_earlier_writes():
    cluster = ByzantineCluster(open_=True)
    cluster.run(1000)
    client = Client(cluster)
    cluster.cut = {(1, 2), (1, 3), (1, 4)}
    client.send("INCR vault:n")
    cluster.send(1, client.connection, OVERSIZED)
    cluster.cut = set()
    first, second = client.receive(2)
    assert (first, Client(cluster)("GET vault:n")) == (1, b"1")
    assert "block_bytes" in second


@pytest.mark.slow
def test_oversized_byzantine_command_does_not_fail_its_neighbours():
    cluster = ByzantineCluster(open_=True)
    cluster.run(1000)
    client, count = Client(cluster), ("INCR", "vault:n")
    cluster.send(1, client.connection, count, OVERSIZED, OVERSIZED, count, ("GET", "vault:n"))
    first, second, third, *rest = client.receive(5)
    assert [first, *rest] == [1, 2, b"2"]
    assert "block_bytes" in second
    assert "block_bytes" in third
