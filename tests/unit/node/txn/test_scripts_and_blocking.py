"""A job queue's scripts and its blocked workers waste no log entries on each other."""

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster

PUSH = ("EVAL", "return redis.call('RPUSH', KEYS[1], 'job')", 1, "q")
POP = ("BLPOP", "q", 0)
JOB = encode(("q", "job"))


@pytest.fixture
def cluster():
    return settled_cluster(Cluster(3))


def count_runs(cluster, node, monkeypatch):
    """Return a list that gets an element for each execution of a script."""
    runs, lua = [], cluster.hosts[node].scripts.lua
    run = lua.run
    monkeypatch.setattr(lua, "run", lambda *args: runs.append(1) or run(*args))
    return runs


@pytest.mark.parametrize("node", [1, 2, 3])
def test_script_waits_for_a_pop_in_flight_and_runs_once(cluster, node, monkeypatch):
    cluster.call(node, PUSH)
    runs, host = count_runs(cluster, node, monkeypatch), cluster.hosts[node]
    worker, producer = cluster.connect(node), cluster.connect(node)
    host.client_input.on_data(worker, encode(POP))
    host.client_input.on_data(producer, encode(PUSH))
    cluster.turn(node)
    cluster.run(50)
    assert (cluster.received(node, worker), cluster.received(node, producer)) == (JOB, b":1\r\n")
    assert len(runs) == 1


def test_script_runs_although_the_client_that_it_waits_for_disconnects(cluster):
    cluster.call(2, PUSH)
    host, worker, producer = cluster.hosts[2], cluster.connect(2), cluster.connect(2)
    host.client_input.on_data(worker, encode(POP))
    host.client_input.on_data(producer, encode(PUSH))
    host.speculator.tick()
    host.client_input.on_disconnect(worker)
    cluster.turn(2)
    cluster.run(50)
    assert cluster.received(2, producer) in (b":1\r\n", b":2\r\n")
    assert not host.blocked_clients.writes_in_flight


def test_workers_are_not_woken_for_a_list_that_is_empty_again(cluster):
    workers = [cluster.connect(1) for _ in range(3)]
    for worker in workers:
        cluster.send(1, worker, POP)
    cluster.run(20)
    machine = cluster.hosts[1].default.machine
    before = machine.applied
    cluster.call(1, ("EVAL", "redis.call('RPUSH', 'q', 'job') redis.call('LPOP', 'q')", 0))
    cluster.call(1, PUSH)
    cluster.run(20)
    assert machine.applied == before + 3  # Two scripts and one pop.
    assert [cluster.received(1, worker) for worker in workers] == [JOB, b"", b""]
    cluster.call(1, ("RPUSH", "q", "job", "job"))
    cluster.run(20)
    assert [cluster.received(1, worker) for worker in workers] == [b"", JOB, JOB]
