"""A backend's change feed keeps client-side caches current, whatever the order of its replies."""

from random import Random

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster
from tests.support.memory_client import OK, Client, started
from tests.support.replies import parse_replies

from comity.protocols.engine.contract import Unavailable
from comity.simulator.runtime.external_backend import SimulatedEngine, execute_call

pytestmark = pytest.mark.slow

KEYS = [b"far:a", b"far:b", b"far:c"]


class WatchedEngine(SimulatedEngine):
    """Has a feed for one node. A `fault` loses the changes since the last poll."""

    abilities = SimulatedEngine.abilities._replace(watch=True)
    fault, polled_rows = "", frozenset()

    def changes(self, space):
        before, self.polled_rows = self.polled_rows, set(self.rows[space.name].values())
        fault, self.fault = self.fault, ""
        if fault == "error":
            raise Unavailable("no leader")
        return None if fault else sorted({row.place for row in before ^ self.polled_rows})


class CachingClient(Client):
    def __init__(self, cluster):
        super().__init__(cluster, 3)
        assert self.pipeline("HELLO 3", "CLIENT TRACKING ON")[1] == OK
        self.awaited, self._cache = [], {}

    def get(self, *keys):
        self.awaited += keys
        self.send(*[("GET", key) for key in keys])

    def cache(self):
        for reply in parse_replies(self.cluster.received(self.node, self.connection)):
            if isinstance(reply, list):
                for key in reply[1] or KEYS:
                    self._cache.pop(key, None)
            else:
                self._cache[self.awaited.pop(0)] = reply
        return self._cache


@pytest.fixture
def cluster():
    cluster = started(kind=BackendCluster)
    cluster.foreign = WatchedEngine()
    cluster.migrate(f"CREATE far {ENGINE} SHARDS 1")
    assert Client(cluster, 3)("MSET far:a 0 far:b 0 far:c 0") == OK
    return cluster


@pytest.fixture
def client(cluster):
    client = CachingClient(cluster)
    cluster.run(2100)
    client.get(*KEYS)
    assert client.cache() == dict.fromkeys(KEYS, b"0")
    return client


def test_cache_keeps_no_stale_value_if_replies_are_late_and_the_feed_has_gaps(cluster, client):
    rng, writer, values, hits = Random(1), Client(cluster), dict(client.cache()), 0
    for step in range(1, 60):
        read, written = rng.choices(KEYS, k=2)
        cluster.delayed = []
        client.get(read)
        late, cluster.delayed = [execute_call(cluster.foreign, each) for each in cluster.delayed], None
        cluster.foreign.fault = rng.choice(["", "", "", "gap"])
        values[written] = b"%d" % step
        assert writer(["SET", written, step]) == OK
        cluster.run(rng.choice([0, 25]))
        for deliver, result in late:
            deliver(result)
        cluster.turn(3)
        cluster.run(25)
        assert client.cache().items() <= values.items(), step
        hits += len(client.cache())
    assert hits > 20
    assert not client.awaited


def test_local_write_invalidates_without_the_feed(cluster, client):
    Client(cluster, 3).send("DEL far:a")
    assert list(client.cache()) == KEYS[1:]


def test_key_with_a_ttl_does_not_stay_cached(cluster, client):
    assert Client(cluster)("PEXPIRE far:a 100") == 1
    cluster.run(30)
    client.get(b"far:a")
    cluster.run(70)
    assert list(client.cache()) == KEYS[1:]


def test_nothing_is_cached_until_a_failed_feed_works_again(cluster, client):
    cluster.foreign.fault = "error"
    for pause_ms, expected in ((20, {}), (1100, {b"far:a": b"0"})):
        cluster.run(pause_ms)
        client.get(b"far:a")
        assert client.cache() == expected


def test_polls_do_not_pile_up_while_the_backend_hangs(cluster, client):
    Client(cluster, 3).send("BLPOP far:jobs 0")
    cluster.run(100)
    cluster.delayed = []
    cluster.run(6000)
    assert len(cluster.delayed) <= 6, (
        "the feed, the awaited keys, two sweeps, and checks of health and restores"
    )
