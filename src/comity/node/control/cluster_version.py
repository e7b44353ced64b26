"""The cluster format version. The metadata group decides it, and it never decreases.

During a rolling upgrade the nodes support different formats. Every node writes the catalogue's format, so any
node can be rolled back until the operator finalizes the upgrade. After that, connections from nodes that
cannot read the new format are rejected (`comity.node.groups.peers`).

A new cluster has nothing to roll back to, and an embedded store has no port for the finalize command. In both
cases the leader moves to the newest format that all members announced in their handshakes. It waits only
briefly for a member that has not started: a majority must be able to form a fully working cluster. A cluster
created by the first release has format 1, like a new one. Its nodes can tell the difference from their logs,
and pass it on in the handshake to nodes that join.
"""

from __future__ import annotations

from dataclasses import dataclass

from comity.formats.versions import FIRST, stopped_gateway_advice
from comity.keyspaces.catalogue import Catalogue, KeyspaceError, with_format
from comity.node.control.format_1 import Format1Entries
from comity.node.control.metadata_group import MetadataGroup
from comity.node.control.shared_format import SharedFormat
from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.node.storage.wal import WriteAheadLog
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

RETRY_NS = 1000 * MILLISECOND_NS
HANDSHAKE_WAIT_NS = 2000 * MILLISECOND_NS
"""How long the leader of a new cluster waits for the handshake of a member, which may run an older
release.
"""


@dataclass(eq=False)
class ClusterVersion:
    """Negotiates, finalizes and adopts the cluster format version."""

    context: NodeContext
    metadata: MetadataGroup
    wal: WriteAheadLog
    peers: Peers
    _retry_ns: int = 0
    _negotiated: bool = False
    _handshake_deadline_ns: int = NEVER
    """When the leader stops waiting for missing handshakes; `NEVER` until it has begun to wait."""

    def __post_init__(self) -> None:
        self.newest_format = self.peers.config.formats.newest
        self.is_up_to_date = False
        """Whether the upgrade is complete: this node writes its newest format and has no format 1 log
        entries.
        """
        self._format_1_entries = Format1Entries(self.context, self.metadata.router, self.wal, self.peers.jobs)
        self._format_1_compacted = False
        self.shared = SharedFormat(self.context, self.metadata, self.newest_format)

    def keep_format_1(self) -> None:
        """Keep a node that still writes format 1 on that format until `comity upgrade finalize` is run.

        Called when a peer's handshake says that the cluster has data from the first release.
        """
        if self.context.format == FIRST and not self.wal.unnumbered:
            self.wal.change_format(FIRST, unnumbered=True)
            self._format_1_entries.mark_boundaries()

    @property
    def _is_compacting_format_1(self) -> bool:
        return not self._format_1_compacted and self.context.format > FIRST and self.metadata.ready

    @property
    def deadline_ns(self) -> int:
        """The time of the next compaction step, poll or format proposal; NEVER if none is needed."""
        deadline_ns = self._format_1_entries.deadline_ns if self._is_compacting_format_1 else NEVER
        deadline_ns = min(deadline_ns, self.shared.deadline_ns)
        return (
            min(deadline_ns, max(self._retry_ns, self._earliest_upgrade_ns()))
            if self._next_format()
            else deadline_ns
        )

    def _upgrades_automatically(self) -> bool:
        """Return whether the format is upgraded without a command, as in new clusters and embedded stores."""
        new = self.metadata.catalogue.format == FIRST and not self.wal.unnumbered
        return new or self.peers.config.embedded

    def _next_format(self) -> int:
        """Return the newer format to propose automatically; 0 if there is none, or this node is not the
        leader.
        """
        control = self.metadata
        newest = (
            self._common_format()
            if self._upgrades_automatically() and control.ready and control.is_leader
            else self.shared.stored_format
        )
        return newest if newest > control.catalogue.format else 0

    def _common_format(self) -> int:
        """Return the newest format supported by this node and by all members whose handshake it has
        received.
        """
        formats = self.peers.formats_by_node
        members = (self.context.node, *self.metadata.members.everyone())
        return min(formats[node].newest for node in members if node in formats)

    def _earliest_upgrade_ns(self) -> int:
        """Return when the leader may change the format: at once if all members have sent their handshakes,
        otherwise after a grace period.
        """
        if all(node in self.peers.formats_by_node for node in self.metadata.members.everyone()):
            return 0
        self._handshake_deadline_ns = min(
            self._handshake_deadline_ns, self.context.now_ns + HANDSHAKE_WAIT_NS
        )
        return self._handshake_deadline_ns

    def is_negotiated(self) -> bool:
        """Return whether automatic format negotiation has finished. Once true, the result stays true.

        Until then, a new cluster holds its clients' commands.
        """
        self._negotiated = (
            self._negotiated
            or not self._upgrades_automatically()
            or self._common_format() <= self.context.format
        )
        return self._negotiated

    def tick(self) -> None:
        """Compact format 1 entries, and propose a newer format if an automatic upgrade is due."""
        if self._is_compacting_format_1:
            self._format_1_compacted = self._format_1_entries.compact()
        self.is_up_to_date = self._format_1_compacted and self.context.format == self.newest_format
        self.context.reconcile_due = True
        self.shared.tick()
        newest = self._next_format()
        if newest and self.context.now_ns >= max(self._retry_ns, self._earliest_upgrade_ns()):
            self._retry_ns = self.context.now_ns + RETRY_NS

            def edit(now: Catalogue) -> Catalogue:
                return with_format(now, newest) if now.format < newest else now

            def is_effective(now: Catalogue) -> bool:
                return now.format >= newest

            self.metadata.change(edit, f"format {newest}", is_effective, lambda _: None)

    def finalized_catalogue(self, catalogue: Catalogue) -> Catalogue:
        """Return the catalogue upgraded to the newest format that this node supports.

        Raises `KeyspaceError` unless every member is connected and supports that format. An unreachable
        member may be in the middle of a rollback, whatever it last announced.
        """
        if catalogue.format >= self.newest_format:
            return catalogue
        peers = self.peers
        if not self.metadata.ready:
            raise KeyspaceError(
                "nothing was finalized: this node does not know the members yet; use another node"
            )
        for node in self.metadata.members.everyone():
            if node != self.context.node and (node not in peers.up or node not in peers.formats_by_node):
                if node in self.metadata.members.learners:
                    raise KeyspaceError(f"nothing was finalized: {stopped_gateway_advice(node)}")
                raise KeyspaceError(
                    f"nothing was finalized: node {node} is unreachable; start, reconnect or remove it"
                )
            if not peers.formats_by_node[node].include(self.newest_format):
                raise KeyspaceError(
                    f"nothing was finalized: node {node} reads {peers.formats_by_node[node]}; upgrade it"
                )
        return with_format(catalogue, self.newest_format)

    def adopt_format(self) -> None:
        """Switch this node to the cluster format version that the catalogue names, if that is newer. Stop the
        node if it does not support that version.
        """
        found, own = self.metadata.catalogue.format, self.peers.config.formats
        if found <= self.context.format:
            return
        if reason := own.unsupported_reason(found, "the cluster"):
            self.context.fail(reason)
        else:
            self.context.format = found
            self.wal.change_format(found)
            self._format_1_entries.mark_boundaries()
            self.peers.format_changed()
            self.context.log_event("format of the cluster", format=found)
