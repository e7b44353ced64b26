"""Decides which groups are unlikely to vote, so that a transaction that needs one holds no other keys.

Such a transaction gives up its place in the queue, and its share in a batch. That is worth it only in a real
outage. A node that has merely lost its links to a group's followers learns from the votes that it works.
"""

from collections.abc import Collection
from dataclasses import dataclass, field

from comity.node.groups.base import GroupHandle
from comity.node.runtime.context import NodeContext
from comity.units import SECOND_NS

TRUST_NS = SECOND_NS
"""How long a vote outweighs the signs that its group lacks a leader."""


@dataclass(eq=False)
class Doubts:
    """One coordinator's view of the groups that seem to lack a leader."""

    context: NodeContext
    _trusted_until_ns: dict[int, int] = field(default_factory=dict)

    def among(self, groups: Collection[GroupHandle]) -> list[int]:
        """Return the groups that may be unable to commit, unless that is true of all."""
        found = [each.number for each in groups if each.may_lack_leader() and not self._trusts(each.number)]
        return sorted(found) if len(found) < len(groups) else []

    def on_vote(self, group: GroupHandle, was_doubted: bool) -> None:
        """Record a vote. Unless its group was in doubt, it may be the last one before an outage."""
        if (was_doubted or self._trusts(group.number)) and group.may_lack_leader():
            self._trusted_until_ns[group.number] = self.context.now_ns + TRUST_NS
        else:
            self._trusted_until_ns.pop(group.number, None)

    def _trusts(self, number: int) -> bool:
        return self._trusted_until_ns.get(number, 0) > self.context.now_ns
