"""Explains why this node has no status from a member."""

from comity.keyspaces.shut_out import names_lost_state
from comity.node.groups.peers import Peers
from comity.observe.absence import AWAY, UNLINKED, WITHOUT_DATA, Absence
from comity.units import SECOND_NS

FRESH_NS = 5 * SECOND_NS
"""How long a frame or a handshake counts as evidence. Peers send both more often than this."""
SETTLING_NS = SECOND_NS
"""How long a peer may be heard without a link: its last frames after it died, or its first after a start."""


def absence_of(peer: int, peers: Peers, is_overdue: bool) -> Absence | None:
    """Return why a peer is absent, or None if it is not. `is_overdue` says that it has left a status request
    unanswered.
    """
    now_ns = peers.context.now_ns
    if (
        peer in peers.directories.seen_without_data_ns
        and now_ns - peers.directories.seen_without_data_ns[peer] < FRESH_NS
    ):
        return WITHOUT_DATA
    if peer in peers.up:
        text = "unreachable: it is connected but does not answer, so it may be frozen or cut off"
        return Absence(AWAY, text) if is_overdue or peer in peers.silent else None
    if peer in peers.stopped_peers():
        return Absence(AWAY, "has stopped for a repair of its data")
    reason = peers.recent_rejection_by(peer)
    if names_lost_state(reason, peers.context.node):
        return None  # The fault is this node's.
    if reason:
        return Absence(
            UNLINKED, f"is running, but its handshake with node {peers.context.node} fails: {reason}"
        )
    address, lost_ns = peers.links.get(peer, ""), peers.link_lost_ns.get(peer, peers.context.started_ns)
    expected_ns = max(lost_ns, peers.last_handshake_ns.get(peer, 0)) + SETTLING_NS
    if peers.last_contact_ns.get(peer, 0) > max(expected_ns, now_ns - FRESH_NS):
        return Absence(UNLINKED, f"is running, but node {peers.context.node} cannot connect to {address}")
    if peer in peers.closed_ports:
        return Absence(AWAY, f"unreachable: {address} refuses connections, so the process is probably down")
    return Absence(AWAY, "unreachable: it may be down or cut off")
