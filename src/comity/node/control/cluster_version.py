"""The format that the nodes of the cluster write in: the control group decides on it, and never goes back.

Nodes are upgraded one by one, so for a while some read less than others. Every node writes in the format of
the catalogue, so any can go back to the version before, until somebody finalizes the upgrade. From then on no
link is made with a node that cannot read the new format (`comity.node.groups.peers`).

A new cluster has nothing to go back to, and an embedded store no port at which it could be told: there the
leader moves to the newest format that each member has named in its hello. The leader waits only briefly
for a member that has not started: a majority must be able to form a fully working cluster. A cluster that
the first release began has format 1 like a new one. Its nodes know the difference from their logs, and
tell it in their hello to nodes that join.
"""

from __future__ import annotations

from dataclasses import dataclass

from comity.formats.versions import FIRST
from comity.keyspaces.catalogue import Catalogue, KeyspaceError, with_format
from comity.node.control.format_1 import Format1Entries
from comity.node.control.metadata_group import ControlGroup
from comity.node.groups.peers import Peers
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.storage.wal import WriteAheadLog
from comity.replica import NEVER

AGAIN_NS = 1000 * MILLISECOND_NS
LATE_MEMBER_NS = 2000 * MILLISECOND_NS
"""How long the leader of a new cluster waits for the hello of a member, which may run an older version."""


@dataclass(eq=False)
class ClusterVersion:
    """The format of the cluster, as this node knows it."""

    context: NodeContext
    control: ControlGroup
    journal: WriteAheadLog
    peers: Peers
    _again_ns: int = 0
    _settled: bool = False
    _late_ns: int = NEVER

    def __post_init__(self) -> None:
        self.newest = self.peers.config.formats.newest
        self.latest = False
        """Whether there is nothing left to consider: this node writes the newest format that it can, and its
        logs hold no entry of format 1."""
        self._format_1 = Format1Entries(self.context, self.control.directory, self.journal, self.peers.jobs)
        self._compacted = False

    def keep_format_1(self) -> None:
        """Wait for `upgrade finalize` as the other members do, although this node is new."""
        if self.context.format == FIRST and not self.journal.unnumbered:
            self.journal.change_format(FIRST, unnumbered=True)
            self._format_1.mark()

    @property
    def _compacting(self) -> bool:
        return not self._compacted and self.context.format > FIRST and self.control.ready

    @property
    def due_ns(self) -> int:
        """When `consider` wants to be called although nothing else happens."""
        due_ns = self._format_1.due_ns if self._compacting else NEVER
        return min(due_ns, max(self._again_ns, self._earliest_ns())) if self._next() else due_ns

    def _unasked(self) -> bool:
        """Whether the cluster changes its format without a command: new clusters and embedded stores do."""
        new = self.control.catalogue.format == FIRST and not self.journal.unnumbered
        return new or self.peers.config.embedded

    def _next(self) -> int:
        """The newer format that all members read; 0 for none, or where this node does not decide."""
        control = self.control
        newest = self._common() if self._unasked() and control.ready and control.leads else 0
        return newest if newest > control.catalogue.format else 0

    def _common(self) -> int:
        """The newest format that this node and all members that have said hello read."""
        read = self.peers.read
        members = (self.context.node, *self.control.members.everyone())
        return min(read[node].newest for node in members if node in read)

    def _earliest_ns(self) -> int:
        """When the leader may change the format: at once if all members have said hello."""
        if all(node in self.peers.read for node in self.control.members.everyone()):
            return 0
        self._late_ns = min(self._late_ns, self.context.now_ns + LATE_MEMBER_NS)
        return self._late_ns

    def settled(self) -> bool:
        """Whether the cluster has the format that it goes to by itself, or ever had. A new cluster has not
        yet: until then it refuses what came with newer formats."""
        self._settled = self._settled or not self._unasked() or self._common() <= self.context.format
        return self._settled

    def consider(self) -> None:
        """Go on to a newer format, if it is on this node to do so."""
        if self._compacting:
            self._compacted = self._format_1.compact()
        self.latest = self._compacted and self.context.format == self.newest
        newest = self._next()
        if newest and self.context.now_ns >= max(self._again_ns, self._earliest_ns()):
            self._again_ns = self.context.now_ns + AGAIN_NS

            def edit(now: Catalogue) -> Catalogue:
                return with_format(now, newest) if now.format < newest else now

            def holds(now: Catalogue) -> bool:
                return now.format >= newest

            self.control.change(edit, f"format {newest}", holds, lambda _: None)

    def finalized(self, catalogue: Catalogue) -> Catalogue:
        """The catalogue with the newest format of this node. Raises `KeyspaceError` unless every member reads
        it. A member that is away may be on its way back to the version before, whatever it has said."""
        if catalogue.format >= self.newest:
            return catalogue
        peers = self.peers
        if not self.control.ready:
            raise KeyspaceError(
                "nothing was finalized: this node does not know the members yet; use another node"
            )
        for node in self.control.members.everyone():
            if node != self.context.node and (node not in peers.up or node not in peers.read):
                raise KeyspaceError(
                    f"nothing was finalized: node {node} is unreachable; start it, or remove it"
                )
            if not peers.read[node].include(self.newest):
                raise KeyspaceError(
                    f"nothing was finalized: node {node} reads {peers.read[node]}; upgrade it"
                )
        return with_format(catalogue, self.newest)

    def adopt(self) -> None:
        """Write in the format of the catalogue from now on."""
        found, own = self.control.catalogue.format, self.peers.config.formats
        if found <= self.context.format:
            return
        if objection := own.unsupported_reason(found, "the cluster"):
            self.context.fail(objection)
        else:
            self.context.format = found
            self.journal.change_format(found)
            self._format_1.mark()
            self.peers.format_changed()
            self.context.note("format of the cluster", format=found)
