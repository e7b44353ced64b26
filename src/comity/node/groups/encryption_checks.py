"""Keeps the data of a cluster whose voters all encrypt it from a new node that has no master key.

Each side of a connection states one of the words below in its handshake, and each checks the other's. So no
frame passes in either direction, and the node's join token stays unused. A node that has data is never
rejected, and neither is one that states nothing.
"""

from dataclasses import dataclass, field

from comity.node.groups.directory_checks import has_entries
from comity.node.groups.router import KeyRouter
from comity.node.runtime.config import HostConfig
from comity.node.storage.wal import WriteAheadLog
from comity.replica import NodeId

REQUIRED = "required"
"""The sender encrypts, knows of no voter that does not, and the receiver is no voter of a formed cluster."""
ON = "on"
MISSING = "missing"
"""The sender has no data and no master key, and its operator has not chosen that."""
OFF = "off"


def missing_key_rejection(node: NodeId) -> str:
    """Return the rejection of a new node that would store the cluster's data in clear text."""
    return (
        f"node {node} has no encryption key, but the cluster's voters encrypt their data, so it gets none. "
        "Start it on an empty data directory with --encryption-key, or pass --unencrypted"
    )


@dataclass(eq=False)
class EncryptionChecks:
    """What this node and its peers have stated about encryption at rest."""

    config: HostConfig
    router: KeyRouter
    wal: WriteAheadLog
    _unencrypted: set[int] = field(default_factory=set)
    """The members that stated in their last handshake that they do not encrypt."""

    def stated_to(self, peer: NodeId) -> str:
        """Return what this node states in its handshake with a peer. A voter that has stated nothing since
        this node started counts as encrypting.
        """
        config, group = self.config, self.router.default
        if self.wal.cipher is None:
            is_new = config.directory and not (has_entries(group) or config.is_dormant)
            return MISSING if is_new and not config.unencrypted else OFF
        voters = group.core.members.voters
        is_forming = config.awaits_initial_members and not has_entries(group)
        is_peer_new = peer not in voters or is_forming
        return REQUIRED if voters and is_peer_new and self._unencrypted.isdisjoint(voters) else ON

    def rejection(self, peer: NodeId, stated: str) -> str:
        """Return why a peer's handshake must be rejected, or ""."""
        own = self.stated_to(peer)
        if (own, stated) == (REQUIRED, MISSING):
            return missing_key_rejection(peer)
        return missing_key_rejection(self.config.node) if (own, stated) == (MISSING, REQUIRED) else ""

    def on_accepted(self, peer: NodeId, stated: str) -> None:
        """Record what a peer has stated in an accepted handshake."""
        if stated in (MISSING, OFF):
            self._unencrypted.add(peer)
        else:
            self._unencrypted.discard(peer)
