"""One wrong clock does not move the cluster's time, and one command recovers after all clocks were wrong."""

import json

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster

from comity.node.host import Host
from comity.node.txn.lua import long_scripts
from comity.store.scripts.lua import LONG_SCRIPT_LIMITS

DAY_MS = 86_400_000


@pytest.fixture
def offsets(monkeypatch):
    """Return a mutable map from node ID to the offset of its system clock, in milliseconds."""
    found, at = {}, Host.set_time
    monkeypatch.setattr(
        Host,
        "set_time",
        lambda host, ns, ms, *fast: at(host, ns, ms + found.get(host.context.node, 0), *fast),
    )
    return found


def call(cluster, node, text):
    return cluster.call(node, tuple(text.split()), within_ms=3000)


def set_clocks(cluster, offsets, nodes, offset_ms):
    for node in nodes:
        offsets[node] = offset_ms
        cluster.turn(node)


def assert_expiry_works(cluster, node, prefix=""):
    assert call(cluster, node, f"SET {prefix}lock me PX 200") == b"+OK\r\n"
    assert call(cluster, node, f"SET {prefix}hour x PXAT {cluster.wall_ms + 3_600_000}") == b"+OK\r\n"
    for other in cluster.hosts:
        assert call(cluster, other, f"GET {prefix}lock") == b"$2\r\nme\r\n" or other != node
    cluster.run(400)
    for other in cluster.hosts:
        assert call(cluster, other, f"GET {prefix}lock") == b"$-1\r\n"
        assert call(cluster, other, f"GET {prefix}hour") == b"$1\r\nx\r\n"


@pytest.mark.slow
@pytest.mark.ci_cases("chain", "quorum", "gossip")
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup", "paxos", "quorum", "gossip"])
def test_one_wrong_clock_changes_no_ttl_and_loses_no_later_write(offsets, mode):
    cluster = Cluster()
    cluster.elect()
    cluster.run(200)
    assert call(cluster, 1, f"KEYSPACE CREATE k REPLICATION {mode}") == b"+OK\r\n"
    for node in (1, 2, 3):
        for offset_ms in (DAY_MS, -DAY_MS):
            set_clocks(cluster, offsets, [node], offset_ms)
            assert_expiry_works(cluster, node, "k:")
            assert call(cluster, node, "SET k:last wrong") == b"+OK\r\n"
            set_clocks(cluster, offsets, [node], 0)
            cluster.run(2)
            assert call(cluster, node % 3 + 1, "SET k:last right") == b"+OK\r\n"
            cluster.run(100)
            assert call(cluster, node, "GET k:last") == b"$5\r\nright\r\n"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("offset_ms", [DAY_MS, -DAY_MS])
@pytest.mark.parametrize("stopped", [(1,), (1, 3), (1, 2, 3)])
@pytest.mark.parametrize("third_returns", [True, False])
def test_node_that_starts_with_a_wrong_clock_uses_its_peers_time(offsets, offset_ms, stopped, third_returns):
    cluster = Cluster()
    call(cluster, cluster.elect(), "SET a 1")
    for node in stopped:
        cluster.kill(node)
    offsets[1] = offset_ms
    for node in stopped:
        if node != 3 or third_returns:
            cluster.start(node)
    cluster.elect()
    cluster.run(1100)
    assert call(cluster, 1, "TIME").split()[2] == b"%d" % (cluster.wall_ms // 1000)
    assert_expiry_works(cluster, 1)


def test_leader_of_two_nodes_keeps_the_time_when_its_clock_steps(offsets):
    cluster = Cluster(2)
    leader = cluster.elect()
    set_clocks(cluster, offsets, [leader], DAY_MS)
    assert_expiry_works(cluster, leader)
    assert call(cluster, leader, "COMITY.RESETCLOCK").startswith(b"-ERR no majority")


def test_new_leader_proposes_nothing_before_it_has_checked_its_clock():
    cluster = Cluster()
    leader = cluster.elect()
    cluster.hosts[leader].context.clock_unchecked = True
    connection = cluster.connect(leader)
    cluster.send(leader, connection, ("SET", "a", "1"))
    assert not cluster.received(leader, connection)
    cluster.hosts[leader].clock.on_timer()
    cluster.turn(leader)
    assert cluster.received(leader, connection) == b"+OK\r\n"


def report(cluster):
    return json.loads(call(cluster, 1, "COMITY.CLUSTER").split(b"\r\n")[1])


@pytest.mark.slow_after_first
@pytest.mark.parametrize("count", [1, 3])
def test_reset_restores_expiry_after_all_clocks_were_ahead(offsets, count):
    cluster = Cluster(count)
    leader = cluster.elect()
    cluster.run(200)
    call(cluster, 1, f"SET week x PX {7 * DAY_MS}")
    call(cluster, 1, "SET gone x EX 100")
    deadline = call(cluster, 1, "PEXPIRETIME week")
    set_clocks(cluster, offsets, cluster.hosts, DAY_MS)
    for text in ("SET held me PX 300", "HSET h short 1 kept 2", "HPEXPIRE h 300 FIELDS 1 short"):
        call(cluster, 1, text)
    set_clocks(cluster, offsets, cluster.hosts, 0)
    cluster.run(11_000)
    assert call(cluster, 1, "EXISTS held") == b":1\r\n"
    assert [alert["name"] for alert in report(cluster)["alerts"]] == ["log-time-ahead keyspace default"]
    assert report(cluster)["logs_ahead_ms"]["default"] > DAY_MS - 20_000

    assert call(cluster, leader, "COMITY.RESETCLOCK soon").startswith(
        b"-ERR syntax error: use COMITY.RESETCLOCK"
    )
    assert call(cluster, leader, "COMITY.RESETCLOCK") == b":1\r\n"
    assert call(cluster, leader, "COMITY.RESETCLOCK") == b":0\r\n"
    assert call(cluster, 1, "EXISTS held gone") == b":1\r\n"
    assert call(cluster, 1, "HLEN h") == b":2\r\n"
    assert_expiry_works(cluster, 1)
    for node in list(cluster.hosts):
        cluster.kill(node)
    for node in range(1, count + 1):
        cluster.start(node)
    cluster.elect()
    assert call(cluster, 1, "EXISTS held gone") == b":0\r\n"
    assert call(cluster, 1, "HKEYS h") == b"*1\r\n$4\r\nkept\r\n"
    assert call(cluster, 1, "PEXPIRETIME week") == deadline
    assert not report(cluster)["logs_ahead_ms"]
    cluster.run(200)
    assert len({host.default.machine.digest() for host in cluster.hosts.values()}) == 1


@pytest.mark.slow
def test_script_across_shards_runs_again_if_the_clocks_are_corrected_during_its_run(offsets, monkeypatch):
    limits = LONG_SCRIPT_LIMITS._replace(slice_work=50_000, slice_seconds=60)
    monkeypatch.setattr(long_scripts, "LONG_SCRIPT_LIMITS", limits)
    cluster = started()
    client = Client(cluster)
    assert client("KEYSPACE CREATE k SHARDS 2") == OK
    cluster.run(500)
    keys = [f"k:{number}" for number in range(8)]
    source = "for _ = 1, 1e7 do end for _, key in ipairs(KEYS) do redis.call('SET', key, 1, 'EX', 100) end"
    client.send(("EVAL", source, len(keys), *keys))
    cluster.run(20)
    set_clocks(cluster, offsets, cluster.hosts, -DAY_MS)
    cluster.run(50)
    assert sum(Client(cluster, node)("COMITY.RESETCLOCK") for node in cluster.hosts) == 3
    assert cluster.hosts[1].long_scripts.running
    assert client.receive() == [None]
    assert {client(f"TTL {key}") for key in keys} <= {99, 100}
