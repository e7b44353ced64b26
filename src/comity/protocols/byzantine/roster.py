"""A replica's place in a Byzantine keyspace: the charter in force, and the peers that follow from it."""

from collections.abc import Callable

from comity.protocols.byzantine import signatures
from comity.protocols.byzantine.block_store import BlockStore
from comity.protocols.byzantine.charter import Charter
from comity.replica import CoreContext, Effects, Member, Members, Send


class Roster:
    """The charter in force, this replica's keys and peers, and the sending of messages to all of them."""

    def __init__(
        self, context: CoreContext, given: list[Charter], blocks: BlockStore, effects: Callable[[], Effects]
    ) -> None:
        self.context, self.node, self.block_store, self.effects = context, context.node, blocks, effects
        self.charter_versions = given
        """The charter versions that this node was given. The log determines which one is in effect."""
        self.keyspace_id = self.charter_versions[0].identity
        self.public_key = signatures.public_key_of(context.secret) if context.secret else b""
        self.adopt_charter()

    def adopt_charter(self) -> None:
        """Switch to the block store's current charter, and recompute the peers."""
        self.charter = charter = self.block_store.charter
        self.newest_charter: Charter = max(charter, self.charter_versions[-1], key=lambda each: each.version)
        is_listed = self.node in charter.replicas and charter.replicas[self.node].key == self.public_key
        self.is_voter = is_listed and self.can_read(charter)
        known = {node: each for version in self.charter_versions for node, each in version.replicas.items()}
        known |= self.block_store.base.charter.replicas | charter.replicas | self.newest_charter.replicas
        self.known_peers = frozenset(known) - {self.node}
        """All current and former peers. A removed one may have, or need, the decision that removed it."""
        self.peers = sorted({*charter.replicas, *self.newest_charter.replicas} - {self.node})
        addresses = [Member(node, known[node].peer, known[node].redis) for node in self.peers]
        self.members = Members(tuple(sorted(charter.replicas)), known=tuple(addresses))

    def can_read(self, charter: Charter) -> bool:
        """Return True if this node supports a charter's format. If it does not, it stops before the block
        that activates the charter, and stays out of the protocol until it is upgraded.
        """
        return charter.format <= self.context.newest_format

    def broadcast(self, message: object) -> None:
        """Send a message to all peers at once, without waiting for the disk."""
        self.effects().send += [Send(peer, message) for peer in self.peers]

    def broadcast_durable(self, message: object) -> None:
        """Send a message to all peers once this turn's WAL records are durable."""
        self.effects().send_durable += [Send(peer, message) for peer in self.peers]
