"""In a leaderless keyspace, direct dispatch gives the same replies and statistics as the general path."""

import random

import pytest
from tests.support.memory_cluster import Cluster, encode

from comity.node.dispatch.direct import DirectDispatch
from comity.node.groups.keyed.direct import DirectOperations
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.errors import OVERLOADED

TEMPLATES = (
    *["SET {} value", "set {} 7", "GET {}", "get {}"] * 2,
    *(
        "INCR {}",
        "DEL {}",
        "EXISTS {}",
        "SET {} 1 EX 100",
        "SET {} 2 NX",
        "MGET {}",
        "MGET {} {}",
        "DEL {} {}",
    ),
    *("LPUSH {} a", "HSET {}h f v", "HGETALL {}h", "SETRANGE {} 99999999 x", "RENAME {} {}", "GET {} extra"),
    *("DEL {} {}", "SET {}" + "long" * 1100 + " value"),
)


def cluster_with(mode, **options):
    cluster = Cluster(**options)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICATION", mode), within_ms=500) == b"+OK\r\n"
    cluster.run(200)
    return cluster


def send_together(cluster, requests):
    cluster.hosts[1].set_time(cluster.now_ns, cluster.wall_ms)
    cluster.hosts[1].client_input.on_chunks({client: encode(args) for client, args in requests.items()})
    cluster.turn(1)


def run_clients(mode):
    rng, cluster = random.Random(0), cluster_with(mode)
    host, clients = cluster.hosts[1], [cluster.connect(1) for _ in range(4)]
    cluster.send(1, clients[0], ("HELLO", "3"))
    for template in rng.sample(TEMPLATES * 3, k=len(TEMPLATES) * 3):
        keys = {client: (f"k:{client}:{rng.randrange(2)}", f"k:{client}:2") for client in clients}
        send_together(cluster, {client: template.format(*keys[client]).split() for client in clients})
        if rng.random() < 0.2:
            cluster.send(1, clients[1], ("GET", keys[clients[1]][0]))  # It arrives before the reply.
        cluster.run(10)
    host.check()
    group, metrics = host.router.by_name[b"k"], host.metrics
    assert (group.waiting_bytes, host.context.keyed_output_bytes, group.pending_requests) == (0, 0, {})
    return {
        "replies": [cluster.received(1, client) for client in clients],
        "tokens": [host.clients.connections[client].session.tokens for client in clients],
        "calls": {n: (i.calls, i.rejected, i.failed) for n, i in host.clients.command_index.by_name.items()},
        "latencies": {name: histogram.count for name, histogram in metrics.latency.items()},
        "counts": (metrics.keyspace_hits, metrics.keyspace_misses, metrics.errors, group.submitted_commands),
    }


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["paxos", "quorum", "gossip"])
def test_clients_observe_the_same_on_both_paths(monkeypatch, mode):
    sizes, submit = [], DirectOperations.submit

    def counted(operations, requests):
        sizes.append(len(requests))
        submit(operations, requests)

    monkeypatch.setattr(DirectOperations, "submit", counted)
    direct = run_clients(mode)
    assert sizes.count(3) > 30
    monkeypatch.setattr(DirectDispatch, "submit", lambda _, chunks: [(number, None) for number in chunks])
    assert direct == run_clients(mode)


def test_commands_that_arrive_together_respect_the_limit_on_waiting_commands():
    cluster = cluster_with("paxos", bounds=NodeLimits(commands_waiting=4))
    clients = [cluster.connect(1) for _ in range(6)]
    send_together(cluster, dict.fromkeys(clients, ("SET", "k:a", "v")))
    cluster.run(20)
    assert [cluster.received(1, client) for client in clients] == [b"+OK\r\n"] * 4 + [OVERLOADED] * 2


def test_direct_write_without_a_quorum_times_out_as_indeterminate():
    cluster = cluster_with("paxos", bounds=NodeLimits(request_deadline_ns=300_000_000))
    assert cluster.call(1, ("SET", "k:a", "1")) == b"+OK\r\n"
    cluster.cut = {(1, 2), (1, 3)}
    assert cluster.call(1, ("SET", "k:a", "2"), within_ms=500).startswith(b"-INDETERMINATE")
    assert cluster.hosts[1].context.keyed_output_bytes == 0
