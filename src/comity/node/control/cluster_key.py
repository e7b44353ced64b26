"""Agreement on the shared secret with which the nodes of a cluster authenticate each other.

Each node's I/O driver generates a random proposal. The first metadata leader that finds no key in the
catalogue proposes its own. The key is committed through the log, so all nodes get the same one.

A forged peer message can disrupt a cluster permanently, yet a first local cluster should start without a
password or certificates. A key per pair of nodes would complicate moving a data directory, and one from the
lowest node ID would fail when that node is down. A persistent node that has once proved the key must prove it
from then on.
"""

from dataclasses import dataclass

from comity.keyspaces.catalogue import with_cluster_key
from comity.node.control.metadata_group import MetadataGroup
from comity.node.runtime.context import NodeContext
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

RETRY_NS = 1000 * MILLISECOND_NS


@dataclass(eq=False)
class ClusterKey:
    """Proposes the cluster's shared secret if there is none, and passes the agreed one to the I/O driver."""

    context: NodeContext
    metadata: MetadataGroup
    proposed_key: str
    """The key that this node proposes, "" for none."""
    delivered_key: str = ""
    """The key that was last passed to the I/O driver; empty before the first one."""
    _retry_ns: int = 0

    @property
    def deadline_ns(self) -> int:
        """The time of the next proposal; NEVER if this node has none to make."""
        return self._retry_ns if not self.delivered_key and self._should_propose else NEVER

    @property
    def needs_proposal(self) -> bool:
        """Whether this node has a key to propose and the catalogue has none yet."""
        return bool(self.proposed_key) and not self.metadata.catalogue.cluster_key

    @property
    def _should_propose(self) -> bool:
        return self.needs_proposal and self.metadata.ready and self.metadata.is_leader

    def tick(self) -> None:
        """Propose this node's key if it leads the metadata group and the catalogue has none; at most once a
        second.
        """
        if self._should_propose and self.context.now_ns >= self._retry_ns:
            # Retry later, in case the proposal conflicts with another catalogue change.
            self._retry_ns = self.context.now_ns + RETRY_NS
            proposal = with_cluster_key(self.metadata.catalogue, self.proposed_key)
            self.metadata.propose(proposal, lambda _: None)

    def poll_new_key(self) -> str:
        """Return the cluster key if it has changed since the last call, and an empty string otherwise."""
        key = self.metadata.catalogue.cluster_key
        if key == self.delivered_key:
            return ""
        self.delivered_key = key
        return key
