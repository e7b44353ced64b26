"""Which log positions a write barrier vouches for, whatever the replication protocol."""

from itertools import product
from unittest.mock import Mock

from comity.backup.log_copy import barrier_position
from comity.node.groups.backup_barrier import MAX_HOLD_NS, WriteBarrier


def test_log_that_grew_gives_a_recovery_point_only_if_its_paused_leader_made_the_entries():
    """A leader without an entry of its own term can be deposed, and then get more of the earlier term."""
    accepted = []
    for led, leads, term, waited_ns in product((True, False), (True, False), (1, 2), (0, MAX_HOLD_NS)):
        log = Mock(number=7, is_leader=led, uses_views=True, core=Mock(end=(1, 5)))
        context = Mock(now_ns=0)
        barrier = WriteBarrier(context, Mock(log_replicas=Mock(return_value=[log])))
        assert barrier.hold("backup")
        log.is_leader, log.core.end, context.now_ns = leads, (term, 6), waited_ns
        barrier.on_timer()
        if barrier_position(Mock(nodes=(1,)), {1: barrier.release("backup")[7]}, alone=False):
            accepted.append((led, leads, term, waited_ns))
    assert accepted == [(True, True, 1, 0)]
