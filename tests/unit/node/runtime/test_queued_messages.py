"""Messages that wait in a link's queue while others overtake them, or while their node stops."""

from hashlib import sha1

import pytest
from tests.support.narrow_cluster import NarrowCluster

from comity.node.dispatch import proxy_server
from comity.units import SECOND_NS

OK = b"+OK\r\n"
MB = 1_000_000


def with_keyspaces_on_node_1() -> NarrowCluster:
    """Return a cluster on narrow links, in which the other nodes proxy the keyspaces `a` and `b`."""
    cluster = NarrowCluster()
    cluster.elect()
    cluster.run(500)
    for name in "ab":
        assert cluster.call(1, ("KEYSPACE", "CREATE", name, "REPLICAS", 1, "NODES", 1), within_ms=5000) == OK
    cluster.run(1500)
    cluster.shape(10, 2)
    return cluster


@pytest.mark.slow
def test_overtaken_proxied_request_is_not_taken_for_a_duplicate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxy_server, "DUPLICATE_WINDOW_REQUESTS", 4)
    cluster = with_keyspaces_on_node_1()
    cluster.send(2, connection := cluster.connect(2), ("SET", "a:k", bytes(MB)))
    for _ in range(6):
        assert cluster.call(2, ("SET", "b:k", 1), within_ms=200) == OK
    assert not cluster.received(2, connection)
    cluster.run(1500)
    assert cluster.received(2, connection) == OK


@pytest.mark.slow
def test_proxied_call_may_overtake_its_script() -> None:
    cluster, script = with_keyspaces_on_node_1(), b"return 7 --" + b"x" * 300_000
    sha = sha1(script).hexdigest()
    cluster.send(2, connection := cluster.connect(2), ("SCRIPT", "LOAD", script), ("EVALSHA", sha, 1, "a:k"))
    cluster.run(1000)
    assert cluster.received(2, connection).endswith(b":7\r\n")


def stop_gracefully(cluster: NarrowCluster, node: int) -> None:
    """Stop a node. What it has written to its links by then still arrives."""
    host = cluster.hosts[node]
    host.stop()
    cluster.turn(node)
    while not host.stopped:
        cluster.run(1)
    del cluster.hosts[node]
    cluster.run(300)


@pytest.mark.slow
def test_stopping_node_first_sends_the_reply_to_a_proxied_write() -> None:
    cluster = with_keyspaces_on_node_1()
    assert cluster.call(1, ("SET", "a:k", bytes(MB))) == OK
    cluster.send(2, connection := cluster.connect(2), ("GETDEL", "a:k"))
    cluster.run(20)
    stop_gracefully(cluster, 1)
    assert len(cluster.received(2, connection)) > MB


@pytest.mark.slow
def test_stopping_node_first_sends_its_publications() -> None:
    cluster = with_keyspaces_on_node_1()
    cluster.send(2, subscriber := cluster.connect(2), ("SUBSCRIBE", "c"))
    cluster.run(100)
    cluster.send(3, publisher := cluster.connect(3), ("PUBLISH", "c", bytes(MB)))
    stop_gracefully(cluster, 3)
    assert cluster.received(3, publisher) == b":1\r\n"
    assert len(cluster.received(2, subscriber)) > MB


@pytest.mark.slow
def test_publisher_waits_for_a_message_that_takes_seconds_on_a_narrow_link() -> None:
    cluster = with_keyspaces_on_node_1()
    cluster.send(2, subscriber := cluster.connect(2), ("SUBSCRIBE", "c"))
    cluster.run(100)
    began_ns = cluster.now_ns
    assert cluster.call(3, ("PUBLISH", "c", bytes(3 * MB)), within_ms=5000) == b":1\r\n"
    assert cluster.now_ns - began_ns > 2 * SECOND_NS
    assert len(cluster.received(2, subscriber)) > 3 * MB


@pytest.mark.slow
def test_write_block_waits_for_a_proxied_write_that_timed_out_in_the_queue() -> None:
    cluster = with_keyspaces_on_node_1()
    cluster.free_ns[2, 1] = cluster.now_ns + 6 * SECOND_NS  # The link stalls, but stays open.
    assert cluster.call(2, ("SET", "a:k", bytes(3 * MB)), within_ms=6000).startswith(b"-INDETERMINATE")
    cluster.run(1200)
    assert cluster.call(3, ("COMITY.WRITES", "BLOCK"), within_ms=5000) == OK
    when_blocked = cluster.call(1, ("EXISTS", "a:k"))
    cluster.run(3000)
    assert cluster.call(1, ("EXISTS", "a:k")) == when_blocked
