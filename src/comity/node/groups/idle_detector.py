"""Tells background work whether this node has clients that it could delay."""

from collections.abc import Container, Mapping

from comity.node.groups.local import Replica
from comity.node.runtime.context import NodeContext
from comity.replica.logged.core import LoggedCore
from comity.units import MILLISECOND_NS, SECOND_NS

OPERATIONS_PER_SECOND = 20
"""The rate up to which a node counts as idle. It allows for monitoring, which never stops."""
IDLE_LEVEL, INITIAL_LEVEL, MAX_LEVEL = 5, 10, 25
"""The number of operations in the leaky bucket up to which a node is idle, the number that is assumed when
nothing is known, and the bucket's capacity.
"""
SAMPLE_INTERVAL_NS = 5 * MILLISECOND_NS
"""The least time between two samples, each of which visits every group."""
STALE_NS = SECOND_NS
"""An older sample says nothing about the present."""


class IdleDetector:
    """A leaky bucket of the operations on this node's groups: commands answered, log entries applied, and
    reads confirmed for other replicas. It samples existing counters, so it adds no work to commands.

    A burst of operations ends the idle state at the next sample, and a second without any restores it.
    """

    def __init__(self, context: NodeContext, replicas: Mapping[int, Replica]) -> None:
        self._context = context
        self._replicas = replicas
        self._sampled_ns = -2 * STALE_NS
        self._operations = 0
        self._level: float = INITIAL_LEVEL

    def poll_idle(self, ignored: Container[int] = ()) -> bool:
        """Return whether the groups, apart from those whose IDs are in `ignored`, have hardly any traffic."""
        elapsed_ns = self._context.now_ns - self._sampled_ns
        if elapsed_ns >= SAMPLE_INTERVAL_NS:
            before, self._operations = self._operations, self._count_operations(ignored)
            self._sampled_ns = self._context.now_ns
            added = abs(self._operations - before)  # The count falls when a group is removed.
            level = self._level + added - OPERATIONS_PER_SECOND * elapsed_ns / SECOND_NS
            self._level = INITIAL_LEVEL if elapsed_ns > STALE_NS else min(max(level, 0), MAX_LEVEL)
        return self._level <= IDLE_LEVEL

    def _count_operations(self, ignored: Container[int]) -> int:
        answered = self._context.metrics.groups
        count = sum([histogram.count for number, histogram in answered.items() if number not in ignored])
        for number, group in self._replicas.items():
            if number not in ignored:
                count += group.machine.applied
                count += group.core.followers.read_requests if isinstance(group.core, LoggedCore) else 0
        return count
