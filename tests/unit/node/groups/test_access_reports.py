"""LRU and LFU eviction keep the keys that are read, on whichever node and in whichever way."""

import pytest
from tests.support.memory_client import Client
from tests.support.memory_cluster import Cluster

from comity.node.runtime.messages.core import KIND_ACCESS_REPORT

HOT = [f"c:hot{number}" for number in range(5)]
VALUE = "v" * 1000
READ_ALL = "for _, key in ipairs(KEYS) do redis.call('GET', key) end"
GETS = [("GET", key) for key in HOT]
WAYS = {
    "single": [[command] for command in GETS],
    "eventual": [[("COMITY.CONSISTENCY", "eventual"), *GETS]],
    "mget": [[("MGET", *HOT)]],
    "between-writes": [[("SET", "c:a", 1), *GETS, ("SET", "c:a", 2)]],
    "getex": [[("GETEX", key) for key in HOT]],
    "transaction": [[("MULTI",), *GETS, ("EXEC",)]],
    "writing-transaction": [[("MULTI",), *GETS, ("SET", "c:a", 1), ("EXEC",)]],
    "script": [[("EVAL", READ_ALL, len(HOT), *HOT)]],
    "script-with-undeclared-keys": [[("EVAL", READ_ALL.replace("KEYS", "ARGV"), 1, "c:a", *HOT)]],
}


class Cache(Cluster):
    """Three nodes with the keyspace `c`, which has room for about 50 values and starts with the hot keys."""

    def __init__(self, definition="", policy="allkeys-lru"):
        self.reports = 0
        super().__init__(3)
        self.elect()
        self.run(1000)
        self.run_all(1, ("KEYSPACE", "CREATE", "c", *definition.split()))
        self.run(500)
        self.run_all(1, ("CONFIG", "SET", "c:maxmemory", "64kb", "c:maxmemory-policy", policy))
        self.run_all(1, *[("SET", key, VALUE, "EX", 1000) for key in HOT])

    def turned(self, node, turn):
        self.reports += sum(kind == KIND_ACCESS_REPORT for _, frame in turn.frames for _, kind, _ in frame)

    def run_all(self, node, *commands):
        connection = self.connect(node)
        self.send(node, connection, *commands, ("PING",))
        while not self.replies.get((node, connection), b"").endswith(b"+PONG\r\n"):
            assert self.now_ns < 60 * 10**9
            self.run(1)
        replies = self.received(node, connection)
        assert b"\n-" not in b"\n" + replies
        return replies

    def follower(self):
        """Return a node that does not evict the first hot key."""
        groups = {node: host.router.tables[0].route_key(b"c:hot0") for node, host in self.hosts.items()}
        return max(node for node, group in groups.items() if not getattr(group, "is_leader", False))

    def fill(self, node, turn):
        self.run_all(node, *[("SET", f"c:cold{turn}-{number}", VALUE, "EX", 1000) for number in range(10)])

    def hot_keys_left(self, pipelines, pause_ms=60):
        node = self.follower()
        for turn in range(12):
            self.fill(node, turn)
            for pipeline in pipelines:
                self.run_all(node, *pipeline)
            self.run(pause_ms)
        assert self.run_all(node, ("KEYS", "c:cold*")).count(b"cold") < 80
        return self.run_all(node, ("KEYS", "c:hot*")).count(b"hot")


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize(
    "definition", ["", *(pytest.param(each, marks=pytest.mark.slow) for each in ("SHARDS 2", "REPLICAS 2"))]
)
@pytest.mark.parametrize("way", WAYS)
def test_lru_keeps_keys_that_are_read_away_from_the_leader(way, definition):
    assert Cache(definition).hot_keys_left(WAYS[way]) == len(HOT)


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-lfu"])
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup", "paxos", "quorum", "gossip"])
def test_each_mode_keeps_keys_that_are_read_away_from_the_evicting_node(mode, policy):
    assert Cache(f"REPLICATION {mode}", policy).hot_keys_left(WAYS["single"], pause_ms=150) == len(HOT)


@pytest.mark.slow
def test_keys_that_are_only_inspected_are_evicted():
    assert Cache().hot_keys_left([[("TTL", key) for key in HOT]]) == 0


@pytest.mark.slow
def test_stream_whose_last_write_is_hidden_from_watch_is_evicted():
    cache = Cache()
    cache.run_all(1, ("XADD", "c:stream", "*", "field", VALUE))
    cache.run_all(1, ("XGROUP", "CREATE", "c:stream", "group", 0))
    cache.hot_keys_left([])
    assert cache.run_all(1, ("EXISTS", "c:stream")).startswith(b":0")


@pytest.mark.slow
def test_new_leader_knows_the_reads_that_the_old_one_served():
    cache = Cache(policy="volatile-lfu")
    leader = cache.hosts[1].router.by_name[b"c"].core.leader
    cache.run_all(leader, *GETS)
    cache.run(60)
    cache.kill(leader)
    cache.run(2000)
    assert cache.hot_keys_left([]) == len(HOT)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("policy", "expected"), [("allkeys-lru", 2), ("allkeys-random", 0)])
def test_reads_share_one_report_if_the_policy_needs_it(policy, expected):
    cache = Cache(policy=policy)
    for command in GETS:
        cache.run_all(cache.follower(), command)
    cache.run(500)
    assert cache.reports == expected


@pytest.mark.slow
def test_object_reports_the_idle_time_and_frequency_that_eviction_tracks():
    cache = Cache()
    node, (read, written, unused) = cache.follower(), HOT[:3]
    client, other = Client(cache, node), Client(cache, node % 3 + 1)
    cache.run(5000)
    other.pipeline(*[f"GET {read}"] * 100)
    assert other(f"SET {written} 1") == b"OK"
    cache.run(3000)
    for key, seconds in ((read, 3), (written, 3), (unused, 8)):
        assert abs(client(f"OBJECT IDLETIME {key}") - seconds) <= 1
    assert client("OBJECT IDLETIME c:missing") is None
    assert "LFU" in client(f"OBJECT FREQ {read}")
    before, _, after = client.pipeline(
        *[f"{name} {written}" for name in ("OBJECT IDLETIME", "GET", "OBJECT IDLETIME")]
    )
    assert before > after == 0
    assert client("CONFIG SET c:maxmemory-policy allkeys-lfu") == b"OK"
    cache.run(100)
    assert [client(f"OBJECT FREQ {key}") for key in (read, written, unused)] == [10, 6, 0]


@pytest.mark.slow
def test_object_reports_usage_in_scripts_and_transactions_without_counting_as_a_use():
    cache = Cache()
    client, (key, read, written) = Client(cache, cache.follower()), HOT[:3]
    cache.run(4000)
    text = "redis.call('TTL', KEYS[1]) redis.call('SET', 'c:idle', redis.call('OBJECT', 'IDLETIME', KEYS[1]))"
    for _ in range(2):
        assert client(("EVAL", text, 1, key)) is None
        assert {Client(cache, node)("GET c:idle") for node in (1, 2, 3)} in ({b"4"}, {b"5"})
    asked = [f"OBJECT IDLETIME {each}" for each in (key, read, written)]
    replies = client.pipeline("MULTI", f"STRLEN {read}", f"SET {written} 1", *asked, "EXEC")[-1]
    assert replies in ([1000, b"OK", seconds, 0, 0] for seconds in (4, 5))
    assert client("CONFIG SET c:maxmemory-policy allkeys-lfu") == b"OK"
    cache.run(100)
    assert client.pipeline("MULTI", f"OBJECT FREQ {key}", f"OBJECT FREQ {read}", "EXEC")[-1] == [0, 6]
    assert client(("EVAL", "return redis.call('OBJECT', 'FREQ', KEYS[1])", 1, read)) == 6
