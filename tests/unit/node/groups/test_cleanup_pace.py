"""Expiry, eviction and the collection of tombstones keep pace with writes, at a round trip of 60 ms."""

from itertools import count

import pytest
from tests.support.distant_cluster import DistantCluster
from tests.support.memory_client import OK, Client
from tests.support.replies import parse_replies
from tests.support.settled_cluster import settled_cluster

from comity.node.control import memory_limits
from comity.node.groups.keyed import deadline_index, eviction, expiry
from comity.protocols.paxos import tombstone_gc
from comity.version import ALLOW_ANY_ORDER

pytestmark = pytest.mark.slow

EACH_KEY = "for _, key in ipairs(KEYS) do redis.call(ARGV[1], key, unpack(ARGV, 2)) end"
FIELDS = """redis.call('HSET', KEYS[1], unpack(ARGV))
redis.call('HPEXPIRE', KEYS[1], 20, 'FIELDS', #ARGV, unpack(ARGV))"""


def pairs(keys):
    return [word for key in keys for word in (key, "v")]


def sets(*options):
    return lambda keys: [("SET", key, "v", *options) for key in keys]


def cluster_after(*commands):
    """Return a cluster that has executed `commands`, and its leader."""
    cluster = settled_cluster(DistantCluster())
    for command in commands:
        assert Client(cluster)(command) == OK
    cluster.run(1500)
    return cluster, cluster.elect()


def write(cluster, node, commands_for, rounds, keys_per_round):
    """Write new keys in one pipeline after another, and yield after every hop."""
    client, numbers = Client(cluster, node), count()
    client.send(ALLOW_ANY_ORDER)  # As in an import, all keys run in parallel.
    assert cluster.received(node, client.connection) == b"+OK\r\n"
    cluster.delays_frames = True
    for _ in range(rounds):
        commands = commands_for([f"c:{next(numbers)}" for _ in range(keys_per_round)])
        client.send(*commands)
        replies = []
        while len(replies) < len(commands):
            cluster.hop()
            replies += parse_replies(cluster.received(node, client.connection), error=str)
            yield
        assert not [reply for reply in replies if isinstance(reply, str)]


EXPIRING_WRITES = {
    "pipeline": sets("PX", 20),
    "MULTI": lambda keys: [("MULTI",), *sets("PX", 20)(keys), ("EXEC",)],
    "script": lambda keys: [("EVAL", EACH_KEY, len(keys), *keys, "PSETEX", 20, "v")],
    "fields": lambda keys: [("HSETEX", keys[0], "PX", 20, "FIELDS", len(keys), *pairs(keys))],
    "fields in a script": lambda keys: [("EVAL", FIELDS, 1, keys[0], *pairs(keys))],
}


@pytest.mark.parametrize("kind", EXPIRING_WRITES)
def test_expired_data_does_not_pile_up(kind):
    cluster, leader = cluster_after()
    context = cluster.hosts[leader].default.machine.context
    for _ in write(cluster, leader, EXPIRING_WRITES[kind], 6, 2000):
        assert context.keys <= (2 if "fields" in kind else 3000)


@pytest.mark.ci_cases("volatile-ttl-<lambda>-2000-True", "allkeys-lfu-<lambda>-2000-False")
@pytest.mark.parametrize(
    ("policy", "commands_for", "keys_per_round", "through_follower"),
    [
        ("allkeys-lru", sets(), 12_000, False),
        ("volatile-ttl", sets("EX", 100), 2000, True),
        ("allkeys-random", lambda keys: [("MSET", *pairs(keys))], 2000, False),
        ("allkeys-lfu", lambda keys: [("EVAL", EACH_KEY, len(keys), *keys, "SET", "v")], 2000, False),
    ],
)
def test_data_exceeds_maxmemory_by_few_round_trips(policy, commands_for, keys_per_round, through_follower):
    cluster, leader = cluster_after(f"CONFIG SET maxmemory 1mb maxmemory-policy {policy}")
    context = cluster.hosts[leader].default.machine.context
    node = leader % 3 + 1 if through_follower else leader
    sizes = [
        context.weight for _ in write(cluster, node, commands_for, 36_000 // keys_per_round, keys_per_round)
    ]
    later = sizes[2 * len(sizes) // 3 :]  # The leader first confirms the limit with the metadata group.
    assert 1e6 < min(later) <= max(later) < 2e6  # A round trip adds 0.43 MB.


def leaderless(mode, *commands):
    cluster, _ = cluster_after(f"KEYSPACE CREATE c REPLICATION {mode}", *commands)
    return cluster, next(each for each in cluster.hosts[1].router.replicas.values() if not each.has_log)


@pytest.mark.ci_cases("quorum")
@pytest.mark.parametrize("mode", ["paxos", "quorum", "gossip"])
def test_leaderless_expiry_outgrows_its_smallest_step(mode, monkeypatch):
    monkeypatch.setattr(expiry, "MIN_KEYS_PER_STEP", 1)
    monkeypatch.setattr(deadline_index, "SCAN_STEP_RECORDS", 2)
    cluster, replica = leaderless(mode)
    rounds, keys_per_round = {"paxos": (160, 24), "quorum": (320, 12), "gossip": (640, 6)}[mode]
    for _ in write(cluster, 1, sets("PX", 20), rounds, keys_per_round):
        pass
    deadlines = [
        replica.reclaimer.index.deadline_of(cell)
        for _, name, cell in replica.machine.peek_walk(0)
        if name[1:3] == b"c:"
    ]
    assert cluster.wall_ms - min(filter(None, deadlines)) < 9000


@pytest.mark.ci_cases("gossip")
@pytest.mark.parametrize("mode", ["paxos", "quorum", "gossip"])
def test_leaderless_eviction_outgrows_its_smallest_step(mode, monkeypatch):
    monkeypatch.setattr(eviction, "STEP_RECORDS", 16)
    cluster, replica = leaderless(mode, "CONFIG SET c:maxmemory 100kb c:maxmemory-policy allkeys-lru")
    for _ in write(cluster, 1, sets(), 80, 50):
        pass
    assert 300 < replica.count_keys()[0] < 1200  # About 430 fit.


def test_paxos_tombstones_do_not_pile_up():
    cluster, replica = leaderless("paxos OPTION collect_window 2")
    for _ in write(cluster, 1, lambda keys: sets()(keys) + [("DEL", key) for key in keys], 100, 25):
        pass
    assert len(replica.machine) < 800


def test_gossip_tombstones_do_not_pile_up_when_every_turn_adds_many():
    states = leaderless("gossip")[1].core.states
    for turn in range(20):
        for key in [b"c:%d.%d" % (turn, number) for number in range(10)]:
            states.tombstones[key] = None
            states.queue_if_collectable(key)
        states.collect_tombstones(1, {}, {})
        assert len(states.tombstones) < 10


def test_eviction_continues_when_every_turn_outlasts_the_catalogue_lease(monkeypatch):
    monkeypatch.setattr(memory_limits, "LEASE_NS", 0)
    cluster, leader = cluster_after("CONFIG SET maxmemory 100kb maxmemory-policy allkeys-lru")
    for _ in write(cluster, leader, sets(), 40, 100):
        assert cluster.hosts[leader].default.machine.context.weight < 250_000


def set_and_delete(keys):
    return sets()(keys) + [("DEL", key) for key in keys]


def test_writes_slow_down_when_paxos_collects_tombstones_at_its_limit(monkeypatch):
    monkeypatch.setattr(tombstone_gc, "MAX_WINDOW_GROWTH", 4)
    cluster, replica = leaderless("paxos OPTION collect_window 8")
    assert max(len(replica.machine) for _ in write(cluster, 1, set_and_delete, 50, 25)) < 600


def test_writes_that_wait_for_cleanup_keep_their_order_and_delay_no_other_reader():
    cluster, replica = leaderless("gossip")
    replica.throttle.on_behind(cluster.now_ns, "expiry", 1)
    replica.throttle.on_written(100)
    client = Client(cluster, 1)
    client.send(("SET", "c:a", "1"))
    client.send(("GET", "c:a"))
    for _ in range(30):
        cluster.run(500)
        replica.throttle.on_behind(cluster.now_ns, "expiry", 1)
    assert cluster.call(1, ("GET", "c:a")) == b"$-1\r\n"
    cluster.run(1100)
    assert cluster.received(1, client.connection) == b"+OK\r\n$1\r\n1\r\n"


def test_writes_keep_their_pace_when_a_dead_replica_blocks_collection():
    cluster, _ = leaderless("paxos OPTION max_tombstones 64")
    cluster.kill(3)
    cluster.run(3000)
    first, second = (len(list(write(cluster, 1, set_and_delete, 20, 10))) for _ in range(2))
    assert second <= 1.1 * first


@pytest.mark.soak_after_first
@pytest.mark.parametrize("mode", ["paxos", "quorum", "gossip"])
def test_writes_slow_down_when_leaderless_expiry_is_at_its_limit(mode, monkeypatch):
    monkeypatch.setattr(expiry, "MAX_BYTES_PER_STEP", 1)
    cluster, replica = leaderless(mode)
    sizes, end_ms = [], cluster.wall_ms + 12_000
    for _ in write(cluster, 1, sets("PX", 20), 1000, 5 if mode == "gossip" else 10):
        sizes.append(replica.reclaimer.index.size_bytes)
        if cluster.wall_ms > end_ms:
            break
    assert sizes[-1] - sizes[-60] < (sizes[60] - sizes[0]) / 20, "the backlog still grows"


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("node", [1, 2])
def test_writes_slow_down_when_leaderless_eviction_is_at_its_limit(node, monkeypatch):
    monkeypatch.setattr(eviction, "STEP_RECORDS", 16)
    monkeypatch.setattr(eviction, "MAX_SPEEDUP", 1)
    cluster, replica = leaderless("gossip", "CONFIG SET c:maxmemory 100kb c:maxmemory-policy allkeys-lru")
    for _ in write(cluster, node, sets(), 100, 40):
        pass
    assert replica.count_keys()[0] < 1500  # About 430 fit.
