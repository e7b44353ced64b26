"""The replies to a worker that returns to a busy queue."""

from __future__ import annotations

import random

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.replies import parse_replies


def busy_queue(nodes=1):
    """Return a cluster, the node of two workers, the one that has just been served, and the idle one."""
    cluster = started(nodes)
    node = cluster.elect() % nodes + 1
    served, idle = Client(cluster, node), Client(cluster, node)
    for worker in (served, idle):
        worker.send("BLPOP other jobs 0")
        assert worker.receive(within_ms=20) == []
    Client(cluster, node).send("RPUSH jobs first")
    assert served.receive() == [[b"jobs", b"first"]]
    return cluster, node, served, idle


def rejoin(cluster, node, worker, seconds=0):
    worker.send(f"BLPOP other jobs {seconds}")
    assert worker.connection in cluster.hosts[node].blocked_clients.waiters


@pytest.mark.parametrize("pause_ms", [0, 70])
def test_returning_worker_is_served_after_the_idle_one(pause_ms):
    cluster, node, worker, idle = busy_queue()
    rejoin(cluster, node, worker)
    cluster.run(pause_ms)
    assert Client(cluster)("RPUSH jobs a b") == 2
    assert idle.receive() + worker.receive() == [[b"jobs", b"a"], [b"jobs", b"b"]]


@pytest.mark.parametrize("seconds", [0, 0.001, 0.1])
def test_timeout_or_unblock_gives_a_null_reply(seconds):
    cluster, node, worker, _ = busy_queue()
    rejoin(cluster, node, worker, seconds)
    if not seconds:
        assert cluster.hosts[node].blocked_clients.unblock(worker.connection, b"")
    assert worker.receive(within_ms=120) == [None]
    assert worker("PING") == b"PONG"


def test_worker_stays_blocked_beside_a_later_string():
    cluster, node, worker, idle = busy_queue()
    rejoin(cluster, node, worker)
    cluster.hosts[node].client_input.on_disconnect(idle.connection)
    assert Client(cluster)("SET jobs text") == OK
    assert worker.receive(within_ms=200) == []


@pytest.mark.parametrize("seconds", [0.001, 0.1])
def test_stale_replica_gives_no_null_reply(seconds):
    cluster, node, worker, _ = busy_queue(3)
    producer = Client(cluster, node % 3 + 1)
    cluster.cut |= {(peer, node) for peer in cluster.hosts}
    producer.send("RPUSH jobs a b")
    worker.send(f"BLPOP other jobs {seconds}")
    assert worker.receive(within_ms=150) == []
    cluster.cut = set()
    assert worker.receive()[0][0] == b"jobs"


@pytest.mark.slow
@pytest.mark.parametrize("change", ["SHARDS 4", "REPLICATION chain", "REPLICATION primary-backup"])
def test_busy_workers_get_each_job_once_while_their_keyspace_changes(change):
    cluster, rng = started(), random.Random(change)
    assert Client(cluster)("KEYSPACE CREATE q") == OK
    workers, producer, taken = [Client(cluster, 1 + at % 2) for at in range(12)], Client(cluster, 3), []
    jobs = [b"%*d" % (rng.choice([3] * 30 + [40_000]), number) for number in range(300)]
    for worker in workers:
        worker.send("BLPOP q:a q:b 0")
    for step in range(10_000):
        if step == 150:
            Client(cluster).send(f"KEYSPACE ALTER q {change}")
        if step < len(jobs) and step % 3 == 0:
            producer.send(["RPUSH", rng.choice(["q:a", "q:b"]), *jobs[step : step + 3]])
        cluster.run(1)
        for worker in workers:
            for reply in parse_replies(cluster.received(worker.node, worker.connection), error=str):
                taken += reply[1:] if reply else []
                worker.send(f"BLPOP q:a q:b {rng.choice([0, 0, 0.005])}")
        if len(taken) >= len(jobs):
            break
    assert sorted(taken) == sorted(jobs)
