"""Finds the replicas of a chain or primary-backup group that reach the controller, but not each other.

The failure detector sees no fault in them, yet every write waits for the broken link. So the controller
removes one end of the link from the view, and keeps it out until the link works again.
"""

from collections.abc import Mapping, Sequence
from itertools import combinations

from comity.keyspaces.catalogue import GroupSpec
from comity.node.runtime.messages.core import NodeReport
from comity.units import MILLISECOND_NS

SILENCE_NS = 1500 * MILLISECOND_NS
"""A link is silent after this long without a message. Every peer sends a heartbeat each second."""
CONFIRMATION_NS = 2000 * MILLISECOND_NS
"""A link is broken once it has been silent for this long while both ends were alive. That gives a node
that has just returned the time to connect, and still leaves a waiting write time to finish.
"""

Link = frozenset[int]


class BrokenLinks:
    """The links between live nodes that carry no messages in at least one direction."""

    def __init__(self) -> None:
        self._silent_since_ns: dict[Link, int] = {}
        self._broken: set[Link] = set()

    def update(self, now_ns: int, reports: Mapping[int, NodeReport]) -> None:
        """Judge the links between the nodes whose latest reports are given, and forget all others."""
        silent = {
            Link((node, peer))
            for node, report in reports.items()
            for peer in reports
            if peer != node and report.heard.get(peer, SILENCE_NS) >= SILENCE_NS
        }
        self._silent_since_ns = {link: self._silent_since_ns.get(link, now_ns) for link in silent}
        self._broken = {link for link in silent if now_ns - self._silent_since_ns[link] >= CONFIRMATION_NS}

    def affect(self, group: GroupSpec, nodes: Sequence[int]) -> list[Link]:
        """Return the broken links that writes would wait for if `nodes`, in order, were a group's view."""
        options = group.options
        has_loss_limit = options.get("loss_entries") or options.get("loss_bytes")
        if not self._broken or (options.get("mode") == "async" and not has_loss_limit):
            return []
        links = filter(self._broken.__contains__, map(Link, combinations(nodes, 2)))
        return [link for link in links if group.replication != "primary-backup" or nodes[0] in link]

    def connected(self, group: GroupSpec, nodes: Sequence[int]) -> list[int]:
        """Return the nodes that can stay in a group's view. Those with the most broken links go first, and of
        equals the later one. An asynchronous primary stays, because only it has all acknowledged writes.
        """
        kept, first = list(nodes), int(group.options.get("mode") == "async")
        while links := self.affect(group, kept):
            counts = {
                node: [sum(node in link for link in some) for some in (links, self._broken)]
                for node in reversed(kept[first:])
            }
            kept.remove(max(counts, key=counts.__getitem__))
        return kept
