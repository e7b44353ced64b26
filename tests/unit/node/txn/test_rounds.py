"""Contended transactions share their node's commits, but not each other's failures."""

import random
from itertools import count

import pytest
from tests.support.delayed_cluster import DelayedCluster
from tests.support.memory_client import OK, Client
from tests.support.replies import parse_replies
from tests.support.scripts import send_together

from comity.node.txn.commit import wait_queue

pytestmark = pytest.mark.slow

HOT = [f"k:{number}" for number in range(30)]
PAIR = ("k:a", "k:b")
INCREMENT = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end"
KINDS = {
    "del": lambda once, keys: [(*once, "DEL", *keys)],
    "mset": lambda once, keys: [(*once, "MSET", *[word for key in keys for word in (key, 1)])],
    "multi": lambda once, keys: [("MULTI",), *[("INCR", key) for key in keys], (*once, "EXEC")],
    "script": lambda _, keys: [("EVAL", INCREMENT, len(keys), *keys)],
}


def sharded(nodes=3, placement="", **options):
    cluster = DelayedCluster(nodes, **options)
    cluster.elect()
    cluster.run(1500)
    assert Client(cluster)(f"KEYSPACE CREATE k SHARDS 4 REPLICAS 3 {placement}") == OK
    cluster.run(1500)
    route = cluster.hosts[1].router.tables[0].route_key
    assert route(b"k:a") is not route(b"k:b")
    return cluster


def commits(cluster):
    return sum(host.coordinator.core.floor for host in cluster.hosts.values())


def once(client, sequence=1):
    return "CLIENT", "ONCE", client, sequence


def run_clients(cluster, nodes, request, each):
    """Let a client on each of `nodes` send `each` requests in turn. Return the last reply of each request."""
    states = {Client(cluster, node): [each, 0] for node in nodes}
    results = []
    for _ in range(1000):
        for client, state in list(states.items()):
            replies = parse_replies(cluster.received(client.node, client.connection), error=str)
            state[1] -= len(replies)
            if state[1]:
                continue
            results += replies[-1:]
            if state[0]:
                commands = request(client)
                state[:] = state[0] - 1, len(commands)
                client.send(*commands)
            else:
                del states[client]
        if not states:
            return results
        cluster.run(10)
    pytest.fail("the clients still wait")


@pytest.mark.soak_combinations
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize(
    ("kind", "has_id"), [*[(kind, False) for kind in KINDS], ("del", True), ("mset", True), ("multi", True)]
)
def test_clients_on_the_same_keys_share_commits(nodes, kind, has_id):
    cluster, rng, sequence = sharded(nodes), random.Random(0), count(1)
    cluster.distant, cluster.one_way_ms = range(6), 5

    def request(client):
        return KINDS[kind](once(client.connection, next(sequence)) if has_id else (), rng.sample(HOT, 10))

    results = run_clients(cluster, [1 + at % nodes for at in range(12 * nodes)], request, 4)
    assert not [result for result in results if isinstance(result, str)]
    assert commits(cluster) < len(results) / 3
    if kind in ("multi", "script"):
        assert sum(int(value or 0) for value in Client(cluster)(["MGET", *HOT])) == 10 * len(results)


@pytest.mark.soak_combinations
@pytest.mark.parametrize("kind", ["del", "mset", "multi"])
@pytest.mark.parametrize("is_answered", [False, True], ids=["concurrent", "later"])
@pytest.mark.usefixtures("state_checks")
def test_retry_in_a_batch_gets_its_first_reply_and_has_no_effect(kind, is_answered):
    cluster = sharded()
    first, retry, other, admin = (Client(cluster) for _ in range(4))
    request, follower = KINDS[kind](once("me"), PAIR), KINDS["multi"](once("other"), PAIR)
    assert admin("MSET k:a 5 k:b 5") == OK
    cluster.run(20)
    if is_answered:
        send_together((first, request), (admin, KINDS[kind](once("admin"), ["k:c", "k:d", "k:a"])))
        admin.receive(len(request))
        assert admin("MSET k:a 7 k:b 7") == OK
        cluster.run(20)
        send_together((retry, request), (other, follower))
    else:
        send_together((first, request), (retry, request), (other, follower))
    assert first.receive(len(request)) == retry.receive(len(request))
    reply, values = other.receive(4)[-1], admin(["MGET", *PAIR])
    assert reply[0] == reply[1]
    if is_answered:
        assert values == [b"8", b"8"]
    elif kind == "multi":
        assert values == [b"7", b"7"]


@pytest.mark.usefixtures("state_checks")
def test_request_ids_share_a_commit():
    cluster = sharded()
    requests = [(Client(cluster), KINDS["multi"](once(number), PAIR)) for number in range(5)]
    send_together(*requests)
    replies = [client.receive(4)[-1] for client, _ in requests]
    cluster.run(20)
    assert replies == [[number, number] for number in range(1, 6)]
    assert commits(cluster) == 1
    assert [client.pipeline(*commands)[-1] for client, commands in requests] == replies


@pytest.mark.ci_cases("gateway")
@pytest.mark.parametrize("node", [1, 4], ids=["replica", "gateway"])
def test_watchers_share_a_commit_and_each_gets_its_own_result(node):
    cluster = sharded(4, "NODES 1,2,3")
    admin, clients = Client(cluster, node), [Client(cluster, node) for _ in range(5)]

    def results(watched, between="PING"):
        for client, key in zip(clients, watched, strict=True):
            client.pipeline(f"WATCH {key}", *KINDS["multi"]((), PAIR)[:-1])
        admin(between)
        send_together(*[(client, [("EXEC",)]) for client in clients])
        return [client.receive()[0] is not None for client in clients]

    assert results(["k:guard"] * 5) == [True] * 5
    cluster.run(20)
    assert commits(cluster) == 1
    assert results(["k:a"] * 5).count(True) == 1
    assert results(HOT[:5], between="SET k:2 new") == [True, True, False, True, True]
    assert admin(["MGET", *PAIR]) == [b"10", b"10"]


@pytest.mark.ci_cases("its coordinator", "a gateway")
@pytest.mark.parametrize("node", [1, 2, 4], ids=["its coordinator", "a replica", "a gateway"])
def test_transaction_that_waits_for_a_stuck_key_leaves_its_other_keys_to_others(node):
    cluster = sharded(5, "NODES 1,2,3")
    assert Client(cluster)("KEYSPACE CREATE far REPLICAS 1 NODES 5") == OK
    cluster.run(1500)
    cluster.cut = {link for other in range(1, 5) for link in ((other, 5), (5, other))}
    Client(cluster).send("MSET k:stuck 1 far:x 1")
    cluster.run(20)
    blocked = Client(cluster, node)
    blocked.send(*KINDS["multi"]((), ["k:stuck", *PAIR]))
    cluster.run(20)
    began_ms = cluster.wall_ms
    results = run_clients(cluster, [1, 2, 3, 4] * 3, lambda _: KINDS["multi"]((), PAIR), 5)
    assert sorted(results) == [[number, number] for number in range(1, 61)]
    assert cluster.wall_ms - began_ms < 700
    cluster.cut = set()
    assert blocked.receive(5, within_ms=12_000)[-1][1:] == [61, 61]


@pytest.mark.parametrize("kind", KINDS)
def test_transaction_that_waits_for_a_quorum_leaves_its_other_keys_to_others(kind):
    cluster = sharded(5, "NODES 1,2,3")
    assert Client(cluster)("KEYSPACE CREATE far REPLICAS 3 NODES 1,4,5") == OK
    cluster.run(1500)
    cluster.kill(4)
    cluster.kill(5)
    cluster.run(50)
    blocked, began_ms = Client(cluster), cluster.wall_ms
    blocked.send(*KINDS[kind]((), ["far:x", *PAIR]))
    for other in ("multi", "script"):
        results = run_clients(cluster, [1, 2, 3] * 3, lambda _, other=other: KINDS[other]((), PAIR), 3)
        assert not [result for result in results if isinstance(result, str)]
    assert cluster.wall_ms - began_ms < 700
    assert Client(cluster)(["MGET", *PAIR]) == [b"54", b"54"]


@pytest.mark.parametrize("kind", KINDS)
def test_commits_are_shared_at_a_node_that_reaches_only_the_leader_of_a_shard(kind):
    cluster = sharded(5, "NODES 1,2,3")
    assert Client(cluster)("KEYSPACE CREATE far REPLICAS 3 NODES 3,4,5") == OK
    cluster.run(1500)
    leader = cluster.hosts[3].router.tables[0].route_key(b"far:x").leader
    cluster.cut = {link for other in {3, 4, 5} - {leader} for link in ((1, other), (other, 1))}
    for node, other in sorted(cluster.cut):
        cluster.hosts[node].peers.link_down(other, refused=False)
    cluster.run(1000)
    assert cluster.hosts[1].router.tables[0].route_key(b"far:x").may_lack_leader()
    cluster.distant, cluster.one_way_ms, began_ms = range(6), 5, cluster.wall_ms
    results = run_clients(cluster, [1] * 20, lambda _: KINDS[kind]((), ["far:x", *PAIR]), 3)
    assert not [result for result in results if isinstance(result, str)]
    assert cluster.wall_ms - began_ms < 1000


def test_long_queue_for_a_stuck_key_holds_up_no_other_transaction(monkeypatch):
    monkeypatch.setattr(wait_queue, "MAX_SCANNED_TXNS", 10)
    cluster = sharded(4, "NODES 1,2,3")
    assert Client(cluster)("KEYSPACE CREATE far REPLICAS 1 NODES 4") == OK
    cluster.run(1500)
    cluster.cut = {link for other in range(1, 4) for link in ((other, 4), (4, other))}
    Client(cluster).send("MSET k:stuck 1 far:x 1")
    cluster.run(20)
    blocked = [Client(cluster) for _ in range(25)]
    send_together(*[(client, KINDS["multi"]((), ["k:stuck", *PAIR])) for client in blocked])
    assert Client(cluster).pipeline(*KINDS["mset"]((), HOT), within_ms=700) == [OK]
    cluster.cut = set()
    counts = [client.receive(5, within_ms=12_000)[-1][-1] for client in blocked]
    assert sorted(counts) == list(range(1, 26))
