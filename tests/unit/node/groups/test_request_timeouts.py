"""Timed-out and lost proposals: a command reported as not executed never runs, and expiry resumes."""

import pytest
from tests.support.memory_cluster import MILLISECOND_NS, Cluster

from comity.node.runtime.config import NodeLimits
from comity.replica import TransferLeadership

NOTHING_DONE = b"-CLUSTERDOWN no quorum: nothing was done"


def test_timed_out_command_is_not_executed_later_with_the_rest_of_its_batch() -> None:
    cluster = Cluster(3, bounds=NodeLimits(request_deadline_ns=200 * MILLISECOND_NS))
    leader = cluster.elect()
    absent = leader % 3 + 1
    cluster.cut |= {(leader, absent), (absent, leader)}
    cluster.call(leader, ("SET", "before", "x"))
    host = cluster.hosts[leader]
    # During a leadership transfer to a lagging node, the leader accepts no proposals for half a second.
    host.administer("default", TransferLeadership(absent), lambda outcome: None)
    cluster.run(230)
    filler, early, late = (cluster.connect(leader) for _ in range(3))
    cluster.send(leader, filler, ("INCR", "filler"))
    cluster.send(leader, filler, ("INCR", "filler"))
    cluster.run(50)
    cluster.send(leader, early, ("INCR", "early"))
    cluster.run(50)
    cluster.send(leader, late, ("INCR", "late"))
    cluster.run(200)
    assert cluster.received(leader, early).startswith(NOTHING_DONE)
    assert cluster.received(leader, late) == b":1\r\n"
    assert cluster.call(leader, ("MGET", "early", "late")) == b"*2\r\n$-1\r\n$1\r\n1\r\n"


@pytest.mark.slow
def test_keys_expire_on_an_idle_cluster_after_an_expiry_entry_was_lost() -> None:
    cluster = Cluster(3, bounds=NodeLimits(batches_in_flight=50, batch_ahead_commands=1))
    leader = cluster.elect()
    cluster.call(leader, ("SET", "key", "x", "PX", 3000), ("SET", "soon", "x", "PX", 100))
    others = [node for node in (1, 2, 3) if node != leader]
    away = {(leader, node) for node in others} | {(node, leader) for node in others}
    cluster.cut |= away
    # The partitioned leader appends entries that never commit. The last one is an expiry.
    for _ in range(30):
        cluster.call(leader, ("INCR", "lost"), within_ms=1)
    cluster.run(3000)
    cluster.cut -= away
    successor = cluster.elect()
    assert successor != leader
    cluster.hosts[successor].administer("default", TransferLeadership(leader), lambda outcome: None)
    cluster.run(500)
    assert cluster.elect() == leader
    cluster.call(leader, ("SET", "late", "x", "PX", 50))
    cluster.run(500)
    for node in (1, 2, 3):
        assert cluster.hosts[node].default.machine.next_expiry_ms() is None, node
