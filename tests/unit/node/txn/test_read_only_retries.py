"""A script that conflicts without writing is answered from the replica, without a second log entry."""

from __future__ import annotations

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster

READ = ("EVAL", "return redis.call('GET', KEYS[1])", 1, "k")
NEW = b"$3\r\nnew\r\n"


@pytest.fixture
def cluster():
    return settled_cluster(Cluster(3))


def run_behind_a_write(cluster, node, *scripts):
    """Run scripts before the SET that precedes them in the log, each on a connection of its own. Return their
    replies, and the number of times that scripts were proposed.
    """
    host = cluster.hosts[node]
    speculator, proposals = host.speculator, []
    propose = speculator._propose
    speculator._propose = lambda *args: proposals.append(1) or propose(*args)
    writer, *clients = [cluster.connect(node) for _ in range(1 + len(scripts))]
    host.client_input.on_data(writer, encode(("SET", "k", "new")))
    for client, script in zip(clients, scripts, strict=True):
        host.client_input.on_data(client, encode(script))
    host.speculator.tick()
    cluster.turn(node)
    cluster.run(50)
    return [cluster.received(node, client) for client in clients], len(proposals)


@pytest.mark.parametrize("node", [1, 2, 3])
def test_conflicting_reader_sees_the_write_without_a_second_proposal(cluster, node):
    assert run_behind_a_write(cluster, node, READ) == ([NEW], 1)


def test_reader_that_writes_in_its_second_run_is_logged_and_unseen_until_then(cluster):
    take = ("EVAL", "if redis.call('GET', 'k') then return redis.call('DEL', 'k') end", 1, "k")
    assert run_behind_a_write(cluster, 2, take, READ) == ([b":1\r\n", NEW], 2)
    assert cluster.call(3, ("EXISTS", "k")) == b":0\r\n"


def test_reader_is_logged_again_while_the_group_has_locks(cluster, monkeypatch):
    speculator = cluster.hosts[2].speculator
    answer_readers = speculator._answer_readers

    def with_locks(group, *args):
        with monkeypatch.context() as patch:
            patch.setattr(type(group), "has_locks", True)
            answer_readers(group, *args)

    speculator._answer_readers = with_locks
    assert run_behind_a_write(cluster, 2, READ) == ([NEW], 2)
