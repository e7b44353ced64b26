"""A pipeline costs a few round trips between nodes, and does what its commands would do one by one."""

import random
from functools import cache, partial
from hashlib import sha1

import pytest
from tests.support.delayed_cluster import DelayedCluster
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import encode

from comity.node.dispatch import reply_estimate
from comity.node.runtime.config import NodeLimits
from comity.replica import TransferLeadership
from comity.units import MILLISECOND_NS

ROUND_TRIP_MS = 60
INCR = "return(redis.call('INCR',KEYS[1]))"
SHA = sha1(INCR.encode(), usedforsecurity=False).hexdigest()
LIBRARY = f"#!lua name=l\nredis.register_function('incr', function(KEYS) {INCR} end)"
PIPELINES = [
    "SET p# 1",
    "SET p# 1;GET p#",
    "GET p#;EXPIRE p# 999",
    "SET p# 1;PUBLISH news x",
    "MULTI;INCR p#;EXPIRE p# 999;EXEC",
    "MULTI;INCR p#;PUBLISH news x;EXEC",
    f"EVALSHA {SHA} 1 p#",
    "FCALL incr 1 p#",
    f"EVALSHA {SHA} 1 p#;GET p#",
    f"EVALSHA {SHA} 1 p#;SET q# 1",
    "DEL {p#}a {p#}b",
]
ACROSS_SHARDS = "MULTI;INCR {a}#;INCR {b}#;EXEC"


def new_client(shards):
    """Return a client of the node that leads every shard."""
    cluster = DelayedCluster(3)
    cluster.one_way_ms = ROUND_TRIP_MS // 2
    client = Client(cluster, cluster.elect())
    cluster.run(100)
    assert client("CONFIG SET comity-balance no") == OK
    if shards > 1:
        assert client(f"KEYSPACE ALTER default SHARDS {shards}") == OK
        cluster.run(3000)
        for group in cluster.hosts[client.node].router.groups():
            if group.leader != client.node:
                cluster.hosts[group.leader].router.replicas[group.key].administer(
                    TransferLeadership(client.node), lambda _: None
                )
                cluster.turn(group.leader)
    assert client.pipeline(["FUNCTION", "LOAD", LIBRARY], f"SCRIPT LOAD {INCR}") == [b"l", SHA.encode()]
    cluster.run(500)
    assert [group.leader for group in cluster.hosts[client.node].router.groups()] == [client.node] * shards
    return client


shared_client = cache(new_client)


def repeated(text, times=12):
    return [command for number in range(times) for command in text.replace("#", str(number)).split(";")]


@pytest.mark.slow_after_first
@pytest.mark.soak_combinations
@pytest.mark.parametrize(("shards", "limit"), [(1, 3), (4, 5)])
@pytest.mark.parametrize("text", [*PIPELINES, ACROSS_SHARDS])
def test_pipeline_takes_few_round_trips(text, shards, limit):
    if shards > 1 and any(name in text for name in ("PUBLISH", "MULTI", "EVALSHA", "FCALL")):
        text = text.replace("p#", "{t}p#").replace("q#", "{t}q#")  # These keep their order across shards.
    client, commands = shared_client(shards), repeated(text)
    cluster = client.cluster
    cluster.distant = cluster.hosts
    for _ in range(2):  # The second meets any locks that the first has left.
        began_ns = cluster.now_ns
        replies = client.pipeline(*commands)
        assert len(replies) == len(commands)
        assert not [reply for reply in replies if isinstance(reply, str)]
        assert 1 <= round((cluster.now_ns - began_ns) / MILLISECOND_NS / ROUND_TRIP_MS) <= limit


COMMON = [
    *PIPELINES,
    "APPEND p# 1",
    "LPUSH p# x",
    "DEL p# q#",
    "MGET p# q1",
    "HSET h# a 1;HGETALL h#",
    "MULTI;INCR p#;LPOP p#;GET q#;EXEC",
    f"MULTI;EVALSHA {SHA} 1 q#;EXEC",
    "MULTI;EXEC",
    "EVAL return(redis.call('INCR','q#')) 1 p1",
    "EVAL redis.call('INCR',KEYS[1])error('late') 1 p#",
    "PUBLISH news #",
    "EVAL return(redis.call('PUBLISH','news','script#')) 0",
]
RARE = [
    f"EVALSHA {'0' * 40} 1 p#",
    "FCALL missing 1 p#",
    "EVAL return( 1 p#",
    "EVAL return(1) 9 p#",
    "EVAL return(1) x",
    "EVAL redis.call('SELECT',1)return(redis.call('GET','p#')) 0",
    "EVAL return(redis.call('FLUSHDB')) 0",
    "MULTI;INCR p#;GET;EXEC",
    "MULTI;INCR p#;MULTI;EXEC",
    "MULTI;INCR p#;DISCARD",
    "WATCH p#;SET p# 5;MULTI;INCR q#;EXEC",
    "EXEC",
]


@pytest.mark.slow
@pytest.mark.ci_cases("4")
@pytest.mark.parametrize("shards", [1, 4])
def test_generated_pipelines_equal_their_commands_sent_one_by_one(shards):
    cluster = new_client(shards).cluster
    listener = Client(cluster)
    listener("SUBSCRIBE news")

    def outcome(client, run):
        assert client.pipeline("FLUSHALL", "CONFIG RESETSTAT") == [OK, OK]
        cluster.run(1000)
        replies = list(map(repr, run()))
        index = cluster.hosts[client.node].clients.command_index
        counts = {name: (info.calls, info.failed) for name, info in index.by_name.items() if info.calls}
        return replies, counts, client.pipeline(*repeated("GET p#;GET q#", 4)), listener.receive(999, 10)

    for seed in range(6):
        choose, client = random.Random(seed), Client(cluster, seed % 3 + 1)
        client(f"HELLO {2 + seed % 2}")
        texts = [choose.choice(COMMON) for _ in range(40)] + RARE[seed::6]
        choose.shuffle(texts)
        commands = ";".join(text.replace("#", str(choose.randrange(4))) for text in texts).split(";")
        together = outcome(client, partial(client.pipeline, *commands))
        for found, expected in zip(
            together, outcome(client, partial(list, map(client, commands))), strict=True
        ):
            assert found == expected, seed


@pytest.mark.slow
@pytest.mark.ci_cases("4")
@pytest.mark.parametrize("shards", [1, 4])
def test_long_script_leaves_its_pipeline_and_everything_runs_once(shards):
    client = new_client(shards)
    long = ["EVAL", "for i = 1, 5e6 do end return redis.call('INCR', KEYS[1])", 1, "p0"]
    around = repeated(f"EVALSHA {SHA} 1 p#;INCR q#", 4)
    assert client.pipeline(*around, long, *around) == [1] * 8 + [2, 3] + [2] * 7


@pytest.mark.slow_after_first
@pytest.mark.soak_combinations
@pytest.mark.parametrize("shards", [1, 4])
@pytest.mark.parametrize("crash_ms", [10, 70, 130, 190])
def test_contending_pipelines_keep_their_order_when_the_leader_dies(shards, crash_ms):
    leader = new_client(shards)
    cluster = leader.cluster
    cluster.distant = set(cluster.hosts)
    clients = [Client(cluster, node) for node in cluster.hosts if node != leader.node]
    text = "MULTI;RPUSH log @a#;INCR p#;EXEC;EVAL return(redis.call('RPUSH',KEYS[1],ARGV[1])) 1 log @b#"
    for client in clients:
        client.send(*repeated(text.replace("@", str(client.node)), 4))
    cluster.run(crash_ms)
    cluster.kill(leader.node)
    for client in clients:
        assert [isinstance(reply, str) for reply in client.receive(20, 20_000)] == [False] * 20
    log = [entry.decode() for entry in clients[0]("LRANGE log 0 -1")]
    for client in clients:
        assert [entry[1:] for entry in log if entry[0] == str(client.node)] == repeated("a#;b#", 4)


def test_combined_pipeline_with_unknown_outcome_is_not_repeated():
    client = new_client(1)
    cluster = client.cluster
    cluster.cut = {(other, client.node) for other in cluster.hosts}
    replies = client.pipeline(*repeated("MULTI;INCR n;EXEC", 4), within_ms=8000)
    assert [reply.split()[0] for reply in replies] == [OK, b"QUEUED", "INDETERMINATE"] * 4
    cluster.cut = set()
    cluster.run(2000)
    assert client("GET n") == b"4"


def test_denied_command_fails_alone():
    client = new_client(1)
    assert client.pipeline("ACL SETUSER app on nopass ~p* +@all", "AUTH app x") == [OK, OK]
    around = repeated(f"EVALSHA {SHA} 1 p;INCR p", 2)
    replies = client.pipeline(*around, "EVAL return(redis.call('INCR','q')) 0", "INCR q", *around)
    assert [None if isinstance(reply, str) else reply for reply in replies] == [
        1,
        2,
        3,
        4,
        None,
        None,
        5,
        6,
        7,
        8,
    ]
    assert Client(client.cluster)("GET q") is None


@pytest.mark.slow
def test_transaction_that_shares_a_commit_with_mset_gets_its_own_replies():
    leader = new_client(4)
    setter, counter = Client(leader.cluster, leader.node), Client(leader.cluster, leader.node)
    counter.pipeline("MULTI", *repeated("INCR {#}a"))
    mset = encode(("MSET", *repeated("{#}b;1")))
    leader.cluster.hosts[leader.node].client_input.on_data(setter.connection, mset)
    assert counter("EXEC") == [1] * 12


@pytest.mark.slow
def test_large_remote_reads_between_writes_keep_their_replies(monkeypatch):
    monkeypatch.setattr(reply_estimate, "UNKNOWN_KEY_BYTES", 512)  # In proportion to the limits.
    cluster = started(bounds=NodeLimits(waiting_bytes=4 << 20, connection_output_bytes=1 << 20))
    admin, value = Client(cluster), b"x" * (32 << 10)
    assert admin.pipeline("CONFIG SET comity-balance no", "KEYSPACE CREATE k SHARDS 2 REPLICAS 1") == [OK, OK]
    cluster.run(1000)
    for key in repeated("k:#", 64):
        assert admin(["SET", key, value]) == OK
    node = max(cluster.hosts, key=lambda node: len(cluster.hosts[node].router.proxies))
    clients = [Client(cluster, node) for _ in range(8)]
    for client in clients:
        client.send(*repeated("GET k:#;EXPIRE k:# 999", 64))
    assert [client.receive(128) == [value, 1] * 64 for client in clients] == [True] * 8
