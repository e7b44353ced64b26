"""Keeps the log entries that need stems away from the nodes that cannot compute them.

No index that stems is created while a member lacks the stemmer, and no node that lacks it is admitted while
such an index exists. The logs may still hold the entries of a dropped one, so they are compacted before such
a node is admitted. See store/search/text/README.md.
"""

from dataclasses import dataclass, field

from msgspec.structs import replace

from comity.formats import phrases
from comity.keyspaces import indexes
from comity.keyspaces.catalogue import Catalogue
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.placement import UNLABELLED, Machine
from comity.replica.logged import LoggedCore
from comity.store.search.definitions import STEMMER_REMEDY

MAX_DEFERRALS = 30
"""A peer is admitted after this many handshakes even if a log cannot be compacted, as on a full disk."""


@dataclass(eq=False)
class Stemming:
    """Decides which nodes may take part. Without `NodeContext.stemmers`, all nodes can stem."""

    context: NodeContext
    metadata: MetadataGroup
    peers: Peers
    _drop_version: int = 0
    """The `Catalogue.stems_dropped` to which the next two refer."""
    _boundaries: dict[int, int] = field(default_factory=dict)
    """By group ID, a log index after which no entry needs stems."""
    _deferrals: dict[int, int] = field(default_factory=dict)
    """By peer."""

    @property
    def _problem(self) -> str:
        return "" if self.context.stemmers is None else self.context.stemmers.problem

    @property
    def machine(self) -> Machine:
        """What this node reports for the catalogue, from which others know of it while it is down."""
        config = self.peers.config
        is_told = self._problem and not config.embedded
        return replace(config.machine, lacks_stemmer=True) if is_told else config.machine

    def can_stem(self, node: int) -> bool:
        """Return False if a node lacked the stemmer when it was last seen."""
        if self.context.stemmers is None or node == self.context.node:
            return not self._problem
        recorded = self.metadata.catalogue.machines.get(node, UNLABELLED)
        return self.context.stemmers.can_stem_by_peer.get(node, not recorded.lacks_stemmer)

    def on_catalogue_changed(self, catalogue: Catalogue) -> None:
        """Stop this node if it lacks the stemmer that an index needs. It has just started or joined."""
        if self._problem and (name := _stemmed_index(catalogue)):
            self.context.fail(f"search index {name} stems words, but {self._problem}")
        if (version := catalogue.stems_dropped or 0) != self._drop_version:
            self._drop_version, self._boundaries, self._deferrals = version, {}, {}

    def rejection(self, node: int) -> str:
        """Return why a node may not be a member, or ""."""
        if self.can_stem(node) or not (name := _stemmed_index(self.metadata.catalogue)):
            return ""
        return f"node {node} {phrases.LACKS_STEMMER} search index {name} needs; {STEMMER_REMEDY}"

    def on_handshake(self, peer: int, can_stem: bool) -> str:
        """Record whether a peer can stem. Return the reason for rejecting its handshake, or ""."""
        assert self.context.stemmers is not None
        self.context.stemmers.can_stem_by_peer[peer] = can_stem
        if can_stem or self.peers.shares_charter(peer):
            return ""
        if _stemmed_index(self.metadata.catalogue):
            return self.rejection(peer) if self.metadata.ready else ""  # It may have been dropped since.
        if not self._drop_version or self._deferrals.get(peer, 0) >= MAX_DEFERRALS:
            return ""
        if all([self._compact(replica) for replica in self.metadata.router.log_replicas()]):  # noqa: C419
            return ""
        self._deferrals[peer] = self._deferrals.get(peer, 0) + 1
        return f"node {peer} cannot stem, and must wait until the log entries of a dropped index are gone"

    def _compact(self, replica: LogReplicaBase) -> bool:
        """Take a step in removing the entries that may need stems, and return whether they are gone."""
        machine, core = replica.machine, replica.core
        found = machine.context.search_indexes
        if not (found.version and isinstance(core, LoggedCore)):
            return True
        if any(index.definition.needs_stemmer for index in found.values()):
            return False  # The drop has yet to reach it.
        boundary = self._boundaries.setdefault(replica.number, machine.applied)
        if min(core.compaction_index(), core.followers.backlog.oldest) >= boundary:
            return True
        if machine.durable < boundary:
            self.peers.jobs.sync()
        else:
            core.compact_all(machine.durable)
            self.context.wake(replica.key)
        return False


def _stemmed_index(catalogue: Catalogue) -> str:
    """Return the quoted name of an index that needs the stemmer, or ""."""
    for _, definition in indexes.all_indexes(catalogue):
        if definition.needs_stemmer:
            return repr(definition.name[:128].decode(errors="backslashreplace"))
    return ""
