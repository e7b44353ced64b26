"""Failure detection and hinted handoff (Dynamo 4.6).

A peer that misses a response is suspected until any message arrives from it. Its hints are then sent, and
deleted once it has persisted them. Strays (keys that a view change assigned to other nodes) are handed off
the same way.
"""

from itertools import islice

import msgspec

from comity.protocols.quorum.hints import Hints
from comity.protocols.quorum.local_store import LocalStore
from comity.protocols.quorum.messages import Ping, Store
from comity.protocols.quorum.outbox import MessageOutbox
from comity.protocols.quorum.versions import encode_copy
from comity.replica import NEVER, NodeId


class InflightCopy(msgspec.Struct, frozen=True, gc=False):
    """A versioned value that was handed off to a peer and is not acknowledged yet."""

    sent_ns: int
    target: NodeId
    key: bytes
    cell: bytes
    """The encoded versioned value."""
    hint: bool
    """True for a hint, False for a key that a view change assigned to other nodes (a stray)."""


class Handoff:
    """Tracks suspected peers, and delivers hints and stray keys to their replicas."""

    def __init__(self, copies: LocalStore, hints: Hints, outbox: MessageOutbox) -> None:
        self.copies = copies
        """This replica's store of versioned values."""
        self.hints = hints
        self.outbox = outbox
        self.options = copies.options
        self.placement = copies.placement
        self.report = copies.report
        self.suspected: dict[NodeId, int] = {}
        """Suspected peers, each with the time when the suspicion began."""
        self.inflight_copies: dict[int, InflightCopy] = {}
        """The unacknowledged handoffs, by request number."""
        self.number_by_target_and_key: dict[tuple[NodeId, bytes], int] = {}
        """The request number of each unacknowledged handoff, by (target node, key)."""
        self.heartbeat_deadline_ns = NEVER

    # -- failure detection

    def suspect(self, now_ns: int, peer: NodeId) -> None:
        """Mark a peer as suspected, and start pinging it."""
        if peer != self.copies.node and peer not in self.suspected:
            self.suspected[peer] = now_ns
            self.report.count("suspicions")
            self.arm_heartbeat(now_ns)

    def on_contact(self, now_ns: int, peer: NodeId) -> None:
        """Clear a peer's suspicion and, if it was suspected, start delivering its hints."""
        if self.suspected.pop(peer, None) is not None and peer in self.hints.by_target:
            self.send_hints(now_ns, peer)

    def arm_heartbeat(self, now_ns: int) -> None:
        """Start the heartbeat timer if there are suspected peers, hints, or local keys that now belong to
        other nodes.
        """
        if self.heartbeat_deadline_ns == NEVER and (
            self.suspected or self.hints.by_target or self.copies.stray_keys
        ):
            self.heartbeat_deadline_ns = now_ns + self.options.heartbeat_ns

    def heartbeat(self, now_ns: int) -> None:
        """Run the periodic handoff work.

        Drop expired hints, time out unacknowledged handoffs, and ping the suspected peers. Send hints and
        stray keys to the peers that are not suspected.
        """
        self.heartbeat_deadline_ns = NEVER
        self.hints.expire()
        self.expire_in_flight(now_ns)
        self.forget_non_members()
        for peer in self.suspected:
            self.outbox.send(peer, Ping(self.placement.view.epoch))
        for peer in list(self.hints.by_target):
            if peer not in self.suspected:
                self.send_hints(now_ns, peer)
        self.send_strays(now_ns)
        self.arm_heartbeat(now_ns)

    def forget_non_members(self) -> None:
        """Stop suspecting nodes that have left the view."""
        everyone = self.placement.view.everyone()
        self.suspected = {peer: since for peer, since in self.suspected.items() if peer in everyone}

    # -- handoff

    def send_hints(self, now_ns: int, target: NodeId) -> None:
        """Send `target` its hints, up to the limits on copies and bytes in flight."""
        room = self.options.handoff_batch
        room -= sum(1 for handover in self.inflight_copies.values() if handover.target == target)
        room_bytes = self.available_bytes()
        for key in list(islice(self.hints.by_target.get(target, ()), 2 * self.options.handoff_batch)):
            if room <= 0 or room_bytes <= 0:
                return
            if target not in self.placement.replicas(key):
                self.reassign_hint(now_ns, target, key)
                continue
            copy = self.hints.get(target, key)
            if copy.entries:
                cell = encode_copy(copy)
                if self.send_copy(InflightCopy(now_ns, target, key, cell, True)):
                    room -= 1
                    room_bytes -= len(cell)

    def reassign_hint(self, now_ns: int, target: NodeId, key: bytes) -> None:
        """Reassign a hint whose target no longer replicates `key`: merge it locally, or keep it for a new
        replica.
        """
        replicas = self.placement.replicas(key)
        if not replicas:
            return
        copy = self.hints.get(target, key)
        self.hints.drop(target, key)
        if self.copies.node in replicas:
            self.copies.merge_in(now_ns, key, copy)
        else:
            self.hints.store(replicas[0], key, copy)

    def send_strays(self, now_ns: int) -> None:
        """Send keys that now belong to other nodes to their new replicas, up to the limits on data
        in flight.
        """
        strays = self.copies.stray_keys
        room = self.options.handoff_batch - len(self.inflight_copies)
        room_bytes = self.available_bytes()
        for key in list(islice(strays, 2 * self.options.handoff_batch)):
            if room <= 0 or room_bytes <= 0:
                return
            waiting = strays[key] = strays.pop(key)  # Requeue, so that it does not starve the rest.
            cell = encode_copy(self.copies.get(key))
            for target in waiting:
                if target not in self.suspected and self.send_copy(
                    InflightCopy(now_ns, target, key, cell, False)
                ):
                    room -= 1
                    room_bytes -= len(cell)

    def available_bytes(self) -> int:
        """Return how many more bytes may be handed off before the limit on unacknowledged data is reached."""
        return self.options.sync_bytes - sum(
            [len(handover.cell) for handover in self.inflight_copies.values()]
        )

    def send_copy(self, handover: InflightCopy) -> bool:
        """Send a copy to its target. Return False if that key is already in flight to it."""
        place = (handover.target, handover.key)
        if place in self.number_by_target_and_key:
            return False
        number = self.copies.stamps.next_id()
        self.inflight_copies[number] = handover
        self.number_by_target_and_key[place] = number
        self.outbox.batch_for(handover.target).stores.append(Store(number, handover.key, handover.cell))
        return True

    def on_acknowledged(self, now_ns: int, target: NodeId, number: int) -> None:
        """Handle the acknowledgement of a handoff, and delete the local copy once all its targets have it."""
        handover = self.inflight_copies[number]
        if handover.target != target:
            return
        del self.inflight_copies[number]
        self.number_by_target_and_key.pop((target, handover.key), None)
        self.report.count("handed_over")
        if handover.hint:
            held = self.hints.get(target, handover.key)
            # A hint that changed in the meantime has to be sent again.
            if held.entries and encode_copy(held) == handover.cell:
                self.hints.drop(target, handover.key)
            if target in self.hints.by_target:
                self.send_hints(now_ns, target)
            return
        waiting = self.copies.stray_keys.get(handover.key)
        if waiting is not None and encode_copy(self.copies.get(handover.key)) == handover.cell:
            waiting.pop(target, None)
            if not waiting:  # Every new replica has the key.
                del self.copies.stray_keys[handover.key]
                self.copies.remove(handover.key)
            self.send_strays(now_ns)

    def expire_in_flight(self, now_ns: int) -> None:
        """Time out handoffs unacknowledged for two heartbeats and suspect their targets. They are resent
        later.
        """
        for number, handover in list(self.inflight_copies.items()):
            if handover.sent_ns + 2 * self.options.heartbeat_ns <= now_ns:
                del self.inflight_copies[number]
                del self.number_by_target_and_key[handover.target, handover.key]
                self.suspect(now_ns, handover.target)

    def on_view_change(self) -> None:
        """Forget the handoffs in flight: their acknowledgements carry the old epoch and will be rejected."""
        self.inflight_copies.clear()
        self.number_by_target_and_key.clear()
        self.forget_non_members()

    def find_violation(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        if len(self.number_by_target_and_key) != len(self.inflight_copies):
            return f"{len(self.inflight_copies)} handoffs are in flight, but their index has a different size"
        return ""
