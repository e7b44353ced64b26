"""The work of a command, counted in lines of Python, does not grow with the clients that it leaves alone."""

import gc
import sys

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.node.dispatch.blocking.waiters import Waiter
from comity.node.host import Host

pytestmark = pytest.mark.slow

FEW, MANY = 20, 420


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(Host, "check", lambda _: None)  # It visits all connections.
    return settled_cluster(Cluster(2))


def send(cluster, connection, text, node=1):
    cluster.send(node, connection, *[tuple(command.split()) for command in text.split(";")])


def lines_run(action):
    count = 0

    def trace(frame, event, argument):
        nonlocal count
        count += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(previous)
    return count


def assert_constant_work(cluster, connection_for, others, measured, own):
    def run():
        send(cluster, own, measured)
        cluster.run(3)

    counts = []
    for numbers in (range(FEW), range(FEW, MANY)):
        for number in numbers:
            send(cluster, connection_for(), others.format(f"{number:03}"))
        cluster.run(20)
        assert not [reply for reply in cluster.replies.values() if reply.startswith(b"-")]
        cluster.replies.clear()
        counts.append(min(lines_run(run) for _ in range(9)))
        assert cluster.received(1, own)[:1] not in b"-"
    assert counts[1] - counts[0] < (MANY - FEW) / 2, counts


@pytest.mark.parametrize(
    ("others", "measured"),
    [
        ("PSUBSCRIBE room:{}:*", "PUBLISH room:001:a hello"),
        ("PSUBSCRIBE room:*:{}", "PUBLISH room:a:001 hello"),
        ("CLIENT TRACKING ON;GET key{}", "SET other v"),
        ("CLIENT TRACKING ON BCAST PREFIX key{}", "SET key001 v"),
        ("PING", "CLIENT TRACKING ON REDIRECT 2"),
        ("BLPOP queue 100", "RPUSH queue job"),
        ("BLPOP queue{} 100", "BLPOP other 0.001"),
        ("BLPOP queue{} 100", "CLIENT UNBLOCK 1;CLIENT KILL ID 9999"),
        ("BLPOP queue{} 100", "INFO clients"),
        ("CLIENT TRACKING ON BCAST PREFIX key{}", "INFO stats"),
        ("SET key v;WAIT 5 0", "SET own v;WAIT 5 1"),
    ],
)
def test_work_is_independent_of_other_clients(cluster, others, measured):
    assert_constant_work(cluster, lambda: cluster.connect(1), others, measured, cluster.connect(1))


@pytest.mark.parametrize("measured", ["SUBSCRIBE a;UNSUBSCRIBE a", "PUNSUBSCRIBE", "CLIENT INFO"])
def test_work_is_independent_of_the_clients_own_subscriptions(cluster, measured):
    own = cluster.connect(1)
    send(cluster, own, "HELLO 3")
    assert_constant_work(cluster, lambda: own, "SUBSCRIBE room{}", measured, own)


def test_work_is_independent_of_waiting_feed_readers(cluster):
    assert cluster.call(1, ("CONFIG", "SET", "comity-changes", "yes")) == b"+OK\r\n"
    cluster.run(1000)
    read = "COMITY.CHANGES default $ BLOCK "
    assert_constant_work(cluster, lambda: cluster.connect(1), read + "0", read + "1", cluster.connect(1))


def test_waking_all_readers_of_a_stream_takes_linear_work(cluster):
    per_reader = []
    for readers in (100, 800):
        for _ in range(readers):
            send(cluster, cluster.connect(1), "XREAD BLOCK 0 STREAMS s $")
        cluster.run(20)
        lines = lines_run(lambda: (cluster.call(1, ("XADD", "s", "*", "f", "v")), cluster.run(20)))
        assert not cluster.hosts[1].blocked_clients.waiters
        per_reader.append(lines / readers)
    assert per_reader[1] < 1.2 * per_reader[0]


def test_served_pop_is_released_before_its_timeout(cluster):
    def waiter_count():
        gc.collect()
        return sum(type(each) is Waiter for each in gc.get_objects())

    send(cluster, cluster.connect(1), "BLPOP idle 0")
    before, worker = waiter_count(), cluster.connect(1)
    for _ in range(50):
        send(cluster, worker, "BLPOP queue 1000")
        cluster.run(5)
        cluster.call(1, ("RPUSH", "queue", "job"))
        cluster.run(5)
    assert cluster.received(1, worker).count(b"job") == 50
    assert waiter_count() <= before + 1
