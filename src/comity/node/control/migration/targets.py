"""The target groups of running migrations, which no client uses before the cutover."""

from collections.abc import Mapping

from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.migrations import CLEARING
from comity.node.groups.local import Replica

MAX_CACHE_DIVISOR = 8
"""A target keeps at least its usual cache size divided by this number."""


class UnusedTargets:
    """Tracks the targets that have not reached their cutover. Their local log replicas share the memory of
    one cache, because the keys that a migration writes are rarely read before then.
    """

    def __init__(self, replicas: Mapping[int, Replica]) -> None:
        self._replicas = replicas
        self.numbers: set[int] = set()
        """The IDs of the groups, whether or not this node has replicas of them."""

    @property
    def local_count(self) -> int:
        """The number of targets that have a replica on this node."""
        return sum(number in self._replicas for number in self.numbers)

    def on_catalogue_changed(self, catalogue: Catalogue) -> None:
        """Update `numbers`, and resize the caches of the present and the former targets."""
        copying = [migration for migration in catalogue.migrations.values() if migration.stage != CLEARING]
        before, self.numbers = self.numbers, {number for each in copying for number in each.targets}
        divisor = min(self.local_count, MAX_CACHE_DIVISOR)
        for number in sorted(before | self.numbers):
            group = self._replicas.get(number)
            if group is not None and group.has_log:
                size = group.machine.limits.cache_bytes
                group.machine.context.cache_bytes = size // divisor if number in self.numbers else size
