"""Large values and heavy traffic on links with little bandwidth or a long round trip."""

from itertools import pairwise

import pytest
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_cluster import encode
from tests.support.narrow_cluster import NarrowCluster

from comity.node.runtime.messages import core as messages
from comity.store.payloads.batches import encode_batch

pytestmark = pytest.mark.slow

OK = b"+OK\r\n"
MB = 1_000_000


def started(mode: str = "", count: int = 3) -> tuple[NarrowCluster, int, int]:
    """Return a cluster, with a keyspace `k` if a mode is given, and a leader and follower of `default`."""
    cluster = NarrowCluster(count)
    leader = cluster.elect()
    cluster.run(500)
    if mode:
        create = ("KEYSPACE", "CREATE", "k", "REPLICATION", mode, "REPLICAS", 3, "NODES", "1,2,3")
        assert cluster.call(1, create, within_ms=5000) == OK
        cluster.run(3000)
    return cluster, leader, leader % 3 + 1


def lost_leaders(cluster: NarrowCluster) -> int:
    return sum(host.metrics.leaders_lost for host in cluster.hosts.values())


@pytest.mark.soak_combinations
@pytest.mark.parametrize("round_trip_ms", [2, 200])
@pytest.mark.parametrize(
    ("mode", "copies"),
    [("raft", 3), ("chain", 3), ("primary-backup", 3), ("paxos", 2), ("quorum", 2), ("gossip", 2)],
)
def test_large_value_crosses_each_link_once(mode: str, copies: int, round_trip_ms: int) -> None:
    cluster, _, _ = started(mode)
    node = cluster.hosts[1].router.by_name[b"k"].leader % 3 + 1
    lost = lost_leaders(cluster)
    size = MB if mode == "gossip" else 7 * MB  # Its values are limited.
    cluster.shape(10, round_trip_ms)
    assert cluster.call(node, ("SET", "k:a", bytes(size)), within_ms=21_000) == OK
    cluster.run(2000)
    assert copies * size < cluster.carried_bytes < copies * size * 1.07
    assert cluster.longest_queue_ms < 250
    assert lost_leaders(cluster) == lost


def test_large_byzantine_request_is_decided_in_one_round() -> None:
    class Narrow(ByzantineCluster, NarrowCluster):
        pass

    cluster = Narrow(open_=True)
    cluster.run(3000)
    cluster.shape(10, 20)
    for _ in range(4):  # Each replica proposes once.
        assert cluster.call(1, ("SET", "vault:a", bytes(MB)), within_ms=2500) == OK
    assert cluster.carried_bytes < 4 * 6.5 * MB


def test_large_value_and_reply_pass_through_a_proxy() -> None:
    cluster, _, _ = started("raft", 4)
    cluster.shape(10, 20)
    assert cluster.call(4, ("SET", "k:a", bytes(9 * MB)), within_ms=25_000) == OK
    assert len(cluster.call(4, ("GET", "k:a"), within_ms=9000)) > 9 * MB
    assert cluster.carried_bytes < 4 * 9.6 * MB


def test_large_value_delays_neither_reads_nor_other_groups() -> None:
    cluster, leader, follower = started("raft")
    cluster.shape(10, 2)
    cluster.send(leader, cluster.connect(leader), ("SET", "a", bytes(4 * MB)))
    cluster.run(500)
    for _ in range(5):
        assert cluster.call(follower, ("GET", "b"), within_ms=120) == b"$-1\r\n"
        assert cluster.call(follower, ("SET", "k:b", 1), within_ms=120) == OK


@pytest.mark.ci_cases("30000")
@pytest.mark.parametrize("size", [10, 30_000])
def test_small_read_at_a_gateway_passes_the_large_replies_of_its_shard(size: int) -> None:
    cluster, _, _ = started("raft", 4)
    for key, value in (("k:large", bytes(MB)), ("k:busy", bytes(30_000)), ("k:own", bytes(size))):
        assert cluster.call(4, ("SET", key, value), within_ms=2000) == OK
    cluster.shape(50, 2)
    for _ in range(20):
        cluster.send(4, cluster.connect(4), ("GET", "k:large"))
    cluster.run(300)
    for others in ([], ["k:large"], ["k:busy"] * 4, []):
        for _ in range(8):  # These use the room that the window keeps for small messages.
            cluster.send(4, cluster.connect(4), ("STRLEN", "k:busy"), ("GET", "k:busy"))
        own = cluster.connect(4)
        shared = {cluster.connect(4): encode(("GET", key)) for key in others}
        cluster.hosts[4].client_input.on_chunks(shared | {own: encode(("GET", "k:own"))})
        cluster.turn(4)
        cluster.run(300)
        assert len(cluster.received(4, own)) > size


def test_burst_of_small_publications_arrives_in_order_without_an_election() -> None:
    cluster, leader, follower = started()
    cluster.send(follower, subscriber := cluster.connect(follower), ("SUBSCRIBE", "c"))
    cluster.run(100)
    cluster.received(follower, subscriber)
    cluster.shape(10, 2)
    texts = [b"%0900d" % number for number in range(3000)]
    cluster.send(leader, cluster.connect(leader), *[("PUBLISH", "c", text) for text in texts])
    cluster.run(3000)
    assert cluster.received(follower, subscriber).split()[6::7] == texts
    assert cluster.longest_queue_ms < 250
    assert not lost_leaders(cluster)


def test_forwarded_writes_fill_a_long_link() -> None:
    cluster, _, follower = started()
    cluster.shape(200, 200)
    for _ in range(70):
        cluster.send(follower, cluster.connect(follower), ("SET", "a", bytes(MB)))
    answered = [0]
    while answered[-1] < 70 and len(answered) < 15:
        cluster.run(1000)
        answered.append(len(cluster.replies))
    assert list(cluster.replies.values()) == [OK] * 70
    assert max(after - before for before, after in pairwise(answered)) >= 14
    assert cluster.carried_bytes < 3 * 71 * MB


def test_catch_up_from_the_log_fills_a_long_link() -> None:
    cluster, leader, follower = started()
    cluster.kill(follower)
    for _ in range(120):
        assert cluster.call(leader, ("SET", "a", bytes(MB // 10))) == OK
    cluster.shape(200, 200)
    cluster.start(follower)
    cluster.run(2800)
    assert cluster.hosts[follower].default.machine.applied == cluster.hosts[leader].default.machine.applied
    assert 12 * MB < cluster.carried_bytes < 13 * MB


@pytest.mark.ci_cases("raft", "paxos")
@pytest.mark.parametrize("mode", ["raft", "chain", "paxos", "quorum", "gossip"])
def test_value_is_sent_again_after_parts_were_lost(mode: str) -> None:
    cluster, _, _ = started(mode)
    cluster.shape(20, 2)
    cluster.send(1, connection := cluster.connect(1), ("SET", "k:a", bytes(MB)))
    cluster.run(100)
    cluster.cut = {(1, 2), (1, 3)}
    cluster.run(100)
    cluster.cut = set()
    cluster.run(4000)
    assert cluster.received(1, connection) == OK
    assert len(cluster.call(2, ("GET", "k:a"), within_ms=2000)) > MB


def test_repeated_batch_is_logged_again_only_if_it_was_behind_a_gap() -> None:
    cluster, leader, follower = started()
    host = cluster.hosts[leader]
    logged = []
    for sequence in (1, 1, 3, 2, 3, 2, 3):
        before = host.default.machine.applied
        batch = encode_batch(follower, 99, sequence, sequence - 1, 2, [[b"INCR", b"n"]])
        body = messages.encode(messages.Forward([batch]))
        host.peer_input.on_frame(follower, [(0, messages.KIND_FORWARD, body)])
        cluster.turn(leader)
        cluster.run(20)
        logged.append(host.default.machine.applied - before)
    assert logged == [1, 0, 1, 1, 1, 0, 0]
    assert cluster.call(leader, ("GET", "n")) == b"$1\r\n3\r\n"
