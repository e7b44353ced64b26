"""A feed whose shards do not all have a quorum, or do not all answer equally fast."""

import random
from itertools import count

import pytest
from tests.support.feed_consumer import Consumer, cluster_with_feed, run_until
from tests.support.memory_client import OK, Client

from comity.units import MILLISECOND_NS

pytestmark = pytest.mark.slow

AT_ONCE_MS = 400


def key_of_each_shard(cluster, client):
    """Return a key of each shard, with the nodes of that shard."""
    consumer, host = Consumer(cluster), cluster.hosts[1]
    assert set(client.pipeline(*(f"SET o:{number} 0" for number in range(30)))) == {OK}
    keys = {int(event[b"id"].split(b"-")[0]): event[b"key"] for event in consumer.drain()}
    shards = host.metadata_group.catalogue.keyspaces
    return {key: set(shards[host.router.serving_handle(at).name].view.nodes) for at, key in keys.items()}


def values(events):
    assert isinstance(events, list), events
    return [int(event[b"value"]) for event in events]


def elapsed_ms(cluster, since_ns):
    return (cluster.now_ns - since_ns) // MILLISECOND_NS


@pytest.mark.ci_cases("1", "2")
@pytest.mark.parametrize("seed", range(8))
def test_healthy_shards_deliver_at_once_and_the_others_lose_nothing(seed):
    rng, numbers = random.Random(seed), count(1)
    cluster, client = cluster_with_feed(f"SHARDS 5 REPLICAS {1 + seed % 2}", nodes=5)
    shards = key_of_each_shard(cluster, client)
    node, *away = rng.sample(sorted(cluster.hosts), rng.choice([2, 3]))
    healthy = [key for key, nodes in shards.items() if nodes.isdisjoint(away)]
    assert 0 < len(healthy) < len(shards)
    consumer, client = Consumer(cluster, node=node), Client(cluster, node)

    def write(key):
        value = next(numbers)
        assert client(["SET", key, value]) == OK
        return value

    unread = [write(key) for key in shards if key not in healthy]
    cluster.run(200)  # The followers apply these, but cannot confirm them during the outage.
    for each in away:
        if seed // 2 % 2:
            cluster.kill(each)
        else:
            cluster.cut |= {link for peer in cluster.hosts for link in ((each, peer), (peer, each))}
    for _ in range(8):
        cluster.run(rng.choice([0, 0, 300, 2000]))
        if is_waiting := rng.random() < 0.5:
            consumer.send("BLOCK 0")
            if replies := consumer.client.receive(within_ms=rng.choice([2, 50, 700])):
                assert replies[0].startswith(("CLUSTERDOWN", "TRYAGAIN"))
                is_waiting = False
        written = [write(rng.choice(healthy)) for _ in range(1 if is_waiting else rng.randint(1, 9))]
        since_ns = cluster.now_ns
        got = consumer.receive() if is_waiting else []
        got = [] if isinstance(got, str) else values(got)  # The error may have preceded the write.
        while len(got) < len(written):
            got += values(consumer.read(rng.choice(["COUNT 1", "COUNT 1 BLOCK 1000", "BLOCK 0"])))
        assert sorted(got) == written
        assert elapsed_ms(cluster, since_ns) < AT_ONCE_MS
    since_ns = cluster.now_ns
    assert consumer.read(rng.choice(["", "BLOCK 100", "BLOCK 0"])).startswith(("CLUSTERDOWN", "TRYAGAIN"))
    assert elapsed_ms(cluster, since_ns) < 5000
    cluster.cut = set()
    for each in set(away) - cluster.hosts.keys():
        cluster.start(each)
    run_until(cluster, lambda: all(host.health()[0] for host in cluster.hosts.values()))
    cluster.run(2000)
    assert sorted(values(consumer.drain())) == unread


def test_search_for_a_prefix_goes_on_beside_a_shard_that_is_away(monkeypatch):
    cluster, client = cluster_with_feed("SHARDS 3 REPLICAS 1")
    key = next(key for key, nodes in key_of_each_shard(cluster, client).items() if nodes == {1})
    consumer, tag = Consumer(cluster), b"o:{%b}" % key
    cluster.kill(3)
    cluster.run(3000)
    monkeypatch.setattr("comity.store.feed.log.STEP_RECORDS", 2)
    for suffix in (*[b"other"] * 9, b"wanted"):
        assert client(["SET", tag + suffix, 1]) == OK
    assert values(consumer.read(f"PREFIX {tag.decode()}wanted")) == [1]


def test_slow_shard_is_not_starved_by_a_busy_one(monkeypatch):
    cluster, client = cluster_with_feed("SHARDS 2 REPLICAS 1", nodes=2)
    keys = {node: key for key, (node,) in key_of_each_shard(cluster, client).items()}
    consumer, delayed, offer = Consumer(cluster), [], cluster._offer_frame
    assert client(["SET", keys[2], 2]) == OK

    def delay(sender, receiver, envelopes):
        if sender == 1:
            return offer(sender, receiver, envelopes)
        delayed.append((cluster.now_ns, [(*rest, bytes(body)) for *rest, body in envelopes]))
        return False

    def release():
        while delayed and elapsed_ms(cluster, delayed[0][0]) >= 250:
            offer(2, 1, delayed.pop(0)[1])
            cluster.turn(1)

    monkeypatch.setattr(cluster, "_offer_frame", delay)
    got, since_ns = [], cluster.now_ns
    while 2 not in got:
        assert elapsed_ms(cluster, since_ns) < 2000
        assert client(["SET", keys[1], 1]) == OK
        consumer.send()
        while not (replies := consumer.client.receive(within_ms=10)):
            release()
        got += values(consumer.take(replies[0]))
        release()
