"""The key that the nodes of a cluster show one another: the control group decides on one, once.

Every node comes with a proposal, which its shell has drawn. The first leader that finds none in the catalogue
puts its own there; since that is an entry of a log, all nodes have the same, whoever led when.
"""

from __future__ import annotations

from dataclasses import dataclass

from comity.keyspaces.catalogue import with_cluster_key
from comity.node.control.metadata_group import ControlGroup
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.replica import NEVER

AGAIN_NS = 1000 * MILLISECOND_NS


@dataclass(eq=False)
class ClusterKey:
    """The key of the cluster, as this node knows it."""

    context: NodeContext
    control: ControlGroup
    proposal: str
    """The key that this node proposes, "" for none."""
    told: str = ""
    """The key that the shell was given, "" before that."""
    _again_ns: int = 0

    @property
    def due_ns(self) -> int:
        """When `consider` wants to be called although nothing else happens."""
        return self._again_ns if not self.told and self._missing else NEVER

    @property
    def pending(self) -> bool:
        """Whether this node has a key to propose and the catalogue has none yet."""
        return bool(self.proposal) and not self.control.catalogue.cluster_key

    @property
    def _missing(self) -> bool:
        return self.pending and self.control.ready and self.control.leads

    def consider(self) -> None:
        """Decide on a key, if it is on this node to do so."""
        if self._missing and self.context.now_ns >= self._again_ns:
            # Another change of the catalogue may come before it.
            self._again_ns = self.context.now_ns + AGAIN_NS
            proposal = with_cluster_key(self.control.catalogue, self.proposal)
            self.control.put(proposal, lambda _: None)

    def take(self) -> str:
        """The key, once where it is new; "" otherwise."""
        key = self.control.catalogue.cluster_key
        if key == self.told:
            return ""
        self.told = key
        return key
