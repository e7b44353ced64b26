"""Finds the members that hold up a catalogue change, for the error that its caller gets at the deadline.

Nodes confirm a catalogue only to the metadata leader. Any other node names the members that it cannot reach,
or whose replica of the metadata group cannot serve.
"""

from collections.abc import Callable
from dataclasses import dataclass

from comity.node.control.controller import Controller
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.replica import NEVER
from comity.units import SECOND_NS

PROBE_NS = SECOND_NS
"""How often peers are asked for their status, from `MAX_SILENCE_NS` before a change's deadline."""
MAX_SILENCE_NS = 2 * SECOND_NS
"""A peer counts as unreachable after this long without a message, in spite of a probe."""


@dataclass(eq=False)
class Confirmations:
    """Tells which members have not confirmed the newest catalogue."""

    context: NodeContext
    metadata: MetadataGroup
    peers: Peers
    controller: Controller
    status_since: Callable[[int, int], messages.NodeSample | None]
    """Returns a peer's latest status, unless it arrived before the given time."""
    _probed_ns: int = -NEVER

    def probe_peers(self) -> None:
        """Shortly before a change times out, request the status of the connected peers. In a cluster
        without keyspaces, followers send each other no heartbeats, so a hung one looks like a healthy one.
        """
        now_ns, metadata = self.context.now_ns, self.metadata
        if metadata.is_leader or now_ns < self._probed_ns + PROBE_NS:
            return
        if any(now_ns >= change.deadline_ns - MAX_SILENCE_NS for change in metadata.pending_changes):
            self._probed_ns = now_ns
            request = messages.encode(messages.StatusRequest())
            for peer in sorted(self.peers.up):
                self.context.send(peer, 0, messages.KIND_STATUS_REQUEST, request)

    def missing(self) -> list[int]:
        """Return the members that are known not to have confirmed the catalogue."""
        if self.metadata.is_leader:
            return self.controller.unconfirmed_nodes()
        peers, since_ns = self.peers, self.context.now_ns - MAX_SILENCE_NS
        was_probed = self._probed_ns >= since_ns
        return [
            node
            for node in sorted(self.metadata.members.everyone())
            if node != self.context.node
            and (
                node not in peers.up
                or node in peers.silent
                or (was_probed and peers.last_contact_ns.get(node, -NEVER) < since_ns)
                or self._is_behind(node, since_ns)
            )
        ]

    def _is_behind(self, peer: int, since_ns: int) -> bool:
        status = self.status_since(peer, since_ns)
        return status is not None and any(group.trouble for group in status.groups if group.number == 0)
