"""Direct dispatch gives the same replies, data and statistics as the general path."""

import random

import pytest
from tests.support.memory_client import Client, started
from tests.support.memory_cluster import Cluster, encode

from comity.formats.requests import RequestParser, parse_single
from comity.node.clients.manager import READ_BYTES_PER_TURN
from comity.node.dispatch.direct import DirectDispatch
from comity.node.groups.log.replica import LogReplica
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.request_memory import SMALL_BYTES
from comity.store.scripts.lua import sha_of

CLIENTS = 8
KEYED = (
    *["SET {} value", "set {} 7", "GET {}", "get {}"] * 4,
    *("INCR {}", "DEL {}", "EXISTS {}", "SET {} 1 EX 100", "TTL {}", "STRLEN {}", "MGET {} {}", "DEL {} {}"),
    *("LPUSH {}l a b", "RPOP {}l", "LLEN {}l", "HSET {}h f v", "HGET {}h f", "HGETALL {}h", "DUMP {}"),
    *("CLIENT ONCE me {n} SET {} once", "client once me {n} incr {}", "CLIENT ONCE you {n} GET {}"),
    *("CLIENT ONCE me {n} DEL {} {}", "CLIENT ONCE me {n} MOVE {} 1", "CLIENT ONCE me {n} GET {} extra"),
)
LIMITER = "redis.call('INCR',KEYS[1])return(redis.call('PEXPIRE',KEYS[1],50))"
SCRIPTS = (
    f"EVAL {LIMITER} 1 {{}}",
    f"evalsha {sha_of(LIMITER.encode()).decode()} 1 {{}}",
    f"EVAL_RO {LIMITER} 1 {{}}",
    "EVAL return(redis.call('MGET',unpack(KEYS))) 2 {} {}",
    *("EVAL return(1) 2 {}", "EVAL return(1)", "EVALSHA missing 0", "FCALL missing 0"),
)
RARE = (
    *(
        "GET {} extra",
        "NOSUCH {}",
        "LPOP {}",
        "ECHO {}",
        "PING",
        "WATCH {}",
        "MULTI",
        "EXEC",
        "EXEC",
        "RESET",
    ),
    *("HELLO 3", "HELLO 2", "SELECT 1", "SELECT 0", "CLIENT REPLY SKIP", "CLIENT TRACKING ON", "MONITOR"),
    *("AUTH limited secret", "COMITY.CONSISTENCY eventual", "CLIENT PAUSE 3", "RESET", "RESET"),
)


def run_clients(seed, keyspaces, follower):
    """Run a random workload, and return everything that clients and operators can observe."""
    rng = random.Random(seed)
    cluster = Cluster(keyspaces=keyspaces, bounds=NodeLimits(batch_commands=6))
    leader = cluster.elect()
    node = leader % 3 + 1 if follower else leader
    host = cluster.hosts[node]
    assert cluster.call(node, ["ACL", "SETUSER", "limited", "on", ">secret", "~k0*", "+@all"]) == b"+OK\r\n"
    clients = [cluster.connect(node) for _ in range(CLIENTS)]
    for client in clients[:3]:
        cluster.send(node, client, ("COMITY.CONSISTENCY", "session"))
    keys = [
        f"{prefix}k{number}" for prefix in ("", *(f"{name}:" for name in keyspaces[1:])) for number in (0, 1)
    ]

    def request():
        template = rng.choice(RARE if rng.random() < 0.1 else KEYED + SCRIPTS)
        return encode(template.format(rng.choice(keys), rng.choice(keys), n=rng.randrange(40)).split())

    for _ in range(120):
        host.set_time(cluster.now_ns, cluster.wall_ms)
        if rng.random() < 0.3:
            # The order among different commands that arrive together is not defined, so these are alike.
            template = rng.choice([each for each in KEYED if each.startswith(("SET", "GET", "HGET", "DEL"))])
            data = encode(template.format(rng.choice(keys), rng.choice(keys)).split())
            connections = host.clients.connections
            idle = [each for each in clients if not connections[each].outstanding]
            alike = [each for each in idle if connections[each].uses_no_features()]
            if template.startswith("DEL") or host.clients.monitor.monitors:
                alike = alike[:1]
            host.client_input.on_chunks(dict.fromkeys(alike, data))
        else:
            for client in rng.choices(clients, k=5):
                data = request() + (request() if rng.random() < 0.05 else b"")
                cut = rng.randrange(len(data)) if rng.random() < 0.05 else 0
                for part in filter(None, (data[:cut], data[cut:])):
                    host.client_input.on_data(client, part)
        cluster.turn(node)
        cluster.run(1)
    cluster.run(100)
    metrics = host.metrics
    return {
        "replies": [cluster.received(node, client) for client in clients],
        "data": [cluster.call(node, ("DUMP", key + end)) for key in keys for end in ("", "l", "h")],
        "calls": {n: (i.calls, i.rejected, i.failed) for n, i in host.clients.command_index.by_name.items()},
        "latencies": {name: histogram.count for name, histogram in metrics.latency.items()},
        "lookups": (metrics.keyspace_hits, metrics.keyspace_misses, metrics.local_reads, metrics.errors),
        "clients": [
            (
                each.received_bytes,
                each.sent_bytes,
                each.answered_commands,
                each.last_command,
                each.last_input_ns,
            )
            for each in map(host.clients.connections.get, clients)
        ],
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "keyspaces", "follower"), [(1, ("default",), False), (2, ("default", "other"), True)]
)
def test_random_clients_observe_the_same_on_both_paths(monkeypatch, seed, keyspaces, follower):
    sizes, submit_all = [], LogReplica.submit_all

    def counted(group, requests):
        sizes.append(len(requests))
        submit_all(group, requests)

    monkeypatch.setattr(LogReplica, "submit_all", counted)
    direct = run_clients(seed, keyspaces, follower)
    assert len(sizes) > 50
    assert max(sizes) > 3
    monkeypatch.setattr(DirectDispatch, "submit", lambda _, chunks: [(number, None) for number in chunks])
    assert direct == run_clients(seed, keyspaces, follower)


def test_commands_that_arrive_together_respect_the_limit_on_waiting_commands():
    cluster = Cluster(bounds=NodeLimits(commands_waiting=4))
    node = cluster.elect()
    clients = [cluster.connect(node) for _ in range(6)]
    cluster.hosts[node].client_input.on_chunks(dict.fromkeys(clients, encode(("SET", "k", "v"))))
    cluster.turn(node)
    cluster.run(20)
    assert [cluster.received(node, client)[:1] for client in clients] == [b"+"] * 4 + [b"-"] * 2


def test_weak_reads_that_arrive_together_respect_the_limit_on_reply_bytes():
    cluster = Cluster()
    node = cluster.elect()
    value = b"v" * (READ_BYTES_PER_TURN // 8)
    assert cluster.call(node, ("SET", "k", value)) == b"+OK\r\n"
    host, clients = cluster.hosts[node], [cluster.connect(node) for _ in range(12)]
    for client in clients:
        cluster.send(node, client, ("COMITY.CONSISTENCY", "eventual"))
        cluster.received(node, client)
    host.client_input.on_chunks(dict.fromkeys(clients, encode(("GET", "k"))))
    assert [bool(host.clients.connections[client].queue) for client in clients] == [False] * 8 + [True] * 4
    cluster.turn(node)
    cluster.run(5)
    assert {cluster.received(node, client) for client in clients} == {b"$%d\r\n%b\r\n" % (len(value), value)}


def test_a_single_request_is_parsed_as_by_the_parser_or_not_at_all():
    rng, accepted = random.Random(0), 0
    for _ in range(5000):
        words = [bytes(rng.choices(b"ab \0$*1\r\n", k=rng.randrange(4))) for _ in range(rng.randrange(5))]
        data = bytearray(encode(words) * rng.choice((1, 1, 1, 2)))
        if rng.random() < 0.5:
            at = rng.randrange(len(data))
            data[at : at + rng.randrange(3)] = rng.choices(b"0123$*+\r\n", k=rng.randrange(3))
        if (args := parse_single(bytes(data))) is not None:
            parser = RequestParser()
            assert (parser.feed(bytes(data)), parser.pending_bytes, parser.error) == ([args], 0, None)
            accepted += 1
    assert accepted > 500


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "is_direct"),
    [
        ("CLIENT ONCE me 1 SET other:k v", True),
        ("CLIENT ONCE me 1 GET k", True),
        ("CLIENT ONCE me 0 SET k v", False),
        ("CLIENT TWICE me 1 SET k v", False),
        ("CLIENT ONCE me 1 MSET k v other:k v", False),
        ("CLIENT ONCE me 1 FLUSHALL SYNC", False),
        ("CLIENT ONCE me 1 EVAL script 0", False),
        ("EVAL script 0", True),
        ("EVAL script", False),
    ],
)
def test_client_once_and_scripts_skip_the_queue_only_in_their_usual_forms(text, is_direct):
    cluster = Cluster(keyspaces=("default", "other"))
    node = cluster.elect()
    cluster.call(node, ("SET", "other:k", 1), ("SET", "k", 1))
    client = cluster.connect(node)
    declined = cluster.hosts[node].client_input.direct.submit({client: encode(text.split())})
    assert (not declined) == is_direct


def test_pop_after_a_large_one_takes_the_queue_to_reserve_room():
    client = Client(cluster := started(1))
    connection = cluster.hosts[1].clients.connections[client.connection]
    assert Client(cluster)(["RPUSH", "list", "a", *[b"x" * 2 * SMALL_BYTES] * 2]) == 3
    for is_direct in (False, True, False):
        client.send("LPOP list")
        assert connection.is_plain == is_direct
        assert len(client.receive()) == 1
