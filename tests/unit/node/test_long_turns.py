"""A command that holds a node's event loop for seconds causes no election and no refusal."""

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.node.runtime.config import NodeLimits
from comity.node.runtime.messages import core as messages
from comity.store.values import rows
from comity.units import MILLISECOND_NS

OK = b"+OK\r\n"
STORE = ("SUNIONSTORE", "copy", "big")


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(rows, "STEPS_PER_REPORT", 4)
    cluster = settled_cluster(Cluster(3))
    assert cluster.call(1, ("SADD", "big", *range(1000))) == b":1000\r\n"
    cluster.run(50)
    return cluster


def leader_of(cluster):
    return cluster.hosts[1].default.core.leader


def slow_down(cluster, node, milliseconds):
    """Make a node's turns seem to have taken this long. Return the list of the notices that it sends."""
    context, notices = cluster.hosts[node].context, []

    def send_at_once(peers, envelope):
        notices.append(messages.decode(messages.LargeRequest, envelope[2]))
        for peer in peers:
            cluster.hosts[peer].set_time(cluster.now_ns, cluster.wall_ms)
            cluster.hosts[peer].peer_input.on_frame(node, [envelope])

    context.allow_long_turns(send_at_once, lambda: context.now_ns + milliseconds * MILLISECOND_NS)
    return notices


def stall(cluster, node, milliseconds):
    host = cluster.hosts.pop(node)
    cluster.run(milliseconds)
    cluster.hosts[node] = host


@pytest.mark.parametrize(
    "commands",
    [
        [STORE],
        [("COPY", "big", "copy")],
        [("MULTI",), ("SMEMBERS", "big"), ("EXEC",)],
        [("EVAL", "return #redis.call('SMEMBERS', KEYS[1])", 1, "big")],
    ],
)
def test_leader_that_reports_a_long_turn_is_not_replaced(cluster, commands):
    leader = leader_of(cluster)
    notices = slow_down(cluster, leader, 500)
    cluster.call(leader, *commands)
    cluster.run(5)
    assert len(notices) == 1
    stall(cluster, leader, 2000)
    assert {host.default.core.leader for host in cluster.hosts.values()} == {leader}


def test_notice_that_waits_for_the_end_of_a_long_turn_is_not_enough(cluster):
    notices = slow_down(cluster, 1, 500)
    extension = cluster.hosts[1].context.timeout_extension
    assert extension.expect_request(1_000_000, 0)
    extension.on_progress(0)
    extension.on_progress(0)
    assert len(notices) == 1


def test_listeners_hear_of_work_that_an_earlier_notice_covers(cluster):
    slow_down(cluster, 1, 500)
    extension, heard = cluster.hosts[1].context.timeout_extension, []
    assert extension.expect_request(1_000_000, 0)
    extension.request_listeners.append(lambda arguments, size: heard.append(arguments))
    extension.long_turn_listeners.append(lambda: heard.append("turn"))
    assert not any(extension.expect_request(arguments, 0) for arguments in (100, 500_000))
    extension.on_progress(0)
    assert heard == [500_000, "turn"]


@pytest.mark.parametrize("reports", [100, 5000])
def test_listeners_of_a_long_turn_run_by_its_duration_not_by_its_reports(cluster, reports):
    slow_down(cluster, 1, 0)
    extension, heard = cluster.hosts[1].context.timeout_extension, []
    extension.long_turn_listeners.append(lambda: heard.append("turn"))
    began_ns, took_ns = cluster.now_ns + 500 * MILLISECOND_NS, 100 * MILLISECOND_NS
    extension.read_clock_ns = iter(range(began_ns, began_ns + took_ns, took_ns // reports)).__next__
    for _ in range(reports):
        extension.on_progress(0)
    assert 10 <= len(heard) <= 20


def test_short_turn_sends_no_notice(cluster):
    notices = slow_down(cluster, leader_of(cluster), 20)
    assert cluster.call(leader_of(cluster), STORE) == b":1000\r\n"
    assert not notices


@pytest.mark.slow
def test_leader_that_freezes_in_a_long_turn_is_replaced(cluster):
    leader = leader_of(cluster)
    slow_down(cluster, leader, 100)
    cluster.call(leader, STORE)
    stall(cluster, leader, 5000)
    assert cluster.hosts[leader % 3 + 1].default.core.leader not in (0, leader)


def begin_long_turn_with_users(cluster):
    """Return the leader, which has just announced a long turn."""
    assert cluster.call(1, ("ACL", "SETUSER", "reader", "on", "nopass"), within_ms=4000) == OK
    leader = leader_of(cluster)
    slow_down(cluster, leader, 500)
    cluster.call(leader, STORE)
    cluster.notes.clear()
    return leader


@pytest.mark.slow
def test_commands_wait_for_an_acl_lease_that_a_long_turn_has_delayed(cluster):
    leader = begin_long_turn_with_users(cluster)
    follower = leader % 3 + 1
    stall(cluster, leader, 2700)
    connection = cluster.connect(follower)
    cluster.send(follower, connection, ("COMITY.CONSISTENCY", "eventual"), ("SCARD", "big"))
    assert cluster.received(follower, connection) == OK
    assert cluster.call(leader, ("SCARD", "big"), within_ms=1500) == b":1000\r\n"
    cluster.run(1200)
    assert cluster.received(follower, connection) == b":1000\r\n"
    assert not [event for _, event, _ in cluster.notes if "rights" in event]


@pytest.mark.slow
def test_waiting_commands_are_rejected_if_the_acl_lease_is_not_renewed(cluster):
    follower = begin_long_turn_with_users(cluster) % 3 + 1
    cluster.cut = {pair for node in cluster.hosts for pair in ((follower, node), (node, follower))}
    cluster.run(2700)
    assert b"check permissions" in cluster.call(follower, ("SCARD", "big"), within_ms=3000)


@pytest.mark.slow
@pytest.mark.parametrize("command", [("GET", "a"), ("SET", "a", "1")])
def test_overdue_request_times_out_as_soon_as_the_extension_ends(command):
    cluster = settled_cluster(Cluster(3, bounds=NodeLimits(request_deadline_ns=100 * MILLISECOND_NS)))
    node = leader_of(cluster) % 3 + 1
    cluster.cut = {(node, peer) for peer in cluster.hosts}
    cluster.hosts[node].context.timeout_extension.extend(370 * MILLISECOND_NS)
    connection = cluster.connect(node)
    cluster.send(node, connection, command)
    cluster.run(360)
    assert cluster.received(node, connection) == b""
    cluster.run(15)
    assert cluster.received(node, connection).startswith(b"-")
