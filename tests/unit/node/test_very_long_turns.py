"""A node that reports progress is not suspected, even after the longest estimate."""

import pytest
from tests.support.memory_client import OK, Client, started

from comity.node.runtime.timeout_extension import MAX_EXTENSION_NS, TimeoutExtension
from comity.node.runtime.timers import TimerQueue
from comity.units import SECOND_NS


@pytest.mark.slow
def test_leader_is_kept_while_its_turn_reports_progress_and_replaced_once_that_stops():
    cluster = started(3)
    leader, began_ns = cluster.elect(), cluster.now_ns
    others = [host for node, host in cluster.hosts.items() if node != leader]
    cluster.cut |= {pair for node in cluster.hosts for pair in ((leader, node), (node, leader))}

    def announce(extension_ns, _at_once=True):
        for host in others:
            host.context.timeout_extension.extend(extension_ns)

    turn = TimeoutExtension(TimerQueue(), lambda: began_ns, announce)
    turn.read_clock_ns = lambda: cluster.now_ns
    while cluster.now_ns < began_ns + MAX_EXTENSION_NS + 10 * SECOND_NS:
        cluster.run(200)
        turn.on_progress(0)
    assert [host.default.core.leader for host in others] == [leader] * 2
    for _ in range(MAX_EXTENSION_NS // SECOND_NS + 3):
        announce(2 * SECOND_NS)  # Large requests keep arriving.
        cluster.run(1000)
    assert any(host.default.is_leader for host in others)


def test_walk_over_a_leaderless_keyspace_is_announced():
    cluster = started(1)
    client, host = Client(cluster), cluster.hosts[1]
    assert client("KEYSPACE CREATE q REPLICATION quorum") == OK
    client.pipeline(*[f"SET q:{number} 1" for number in range(300)])
    host.context.timeout_extension.read_clock_ns = lambda: cluster.now_ns + SECOND_NS
    (replica,) = [each for each in host.router.replicas.values() if not each.has_log]
    assert len(list(replica.machine.walk())) >= 300
    assert host.context.timeout_extension.ns > SECOND_NS
