"""Failure detection and hinted handoff (Dynamo 4.6).

A peer that misses a response is suspected until any message arrives from it. Its hints are then sent, and
deleted once it has persisted them. Strays (keys that a view change assigned to other nodes) are handed off
the same way.
"""

from __future__ import annotations

from itertools import islice

import msgspec

from comity.protocols.quorum.hints import Hints
from comity.protocols.quorum.local_store import LocalStore
from comity.protocols.quorum.messages import Ping, Store
from comity.protocols.quorum.outbox import Mail
from comity.protocols.quorum.versions import encode_copy
from comity.replica import NEVER, NodeId


class Handover(msgspec.Struct, frozen=True, gc=False):
    """A hint or stray copy that was sent and is not acknowledged yet."""

    sent_ns: int
    target: NodeId
    key: bytes
    cell: bytes
    hint: bool
    """True for a hint, False for a stray."""


class Handoff:
    """Tracks suspected peers, and delivers hints and stray keys to their replicas."""

    def __init__(self, copies: LocalStore, hints: Hints, mail: Mail) -> None:
        self.copies = copies
        self.hints = hints
        self.mail = mail
        self.options = copies.options
        self.placement = copies.placement
        self.report = copies.report
        self.suspected: dict[NodeId, int] = {}
        """Suspected peers, each with the time when the suspicion began."""
        self.handovers: dict[int, Handover] = {}
        self.on_their_way: dict[tuple[NodeId, bytes], int] = {}
        """Request number of each entry in `handovers`, by (target, key). Both have the same size."""
        self.heartbeat_due_ns = NEVER

    # -- failure detection

    def suspect(self, now_ns: int, peer: NodeId) -> None:
        """Mark a peer as suspected, and start pinging it."""
        if peer != self.copies.node and peer not in self.suspected:
            self.suspected[peer] = now_ns
            self.report.count("suspicions")
            self.arm_heartbeat(now_ns)

    def heard(self, now_ns: int, peer: NodeId) -> None:
        """Clear a peer's suspicion and, if it was suspected, start delivering its hints."""
        if self.suspected.pop(peer, None) is not None and peer in self.hints.to:
            self.hand_over(now_ns, peer)

    def arm_heartbeat(self, now_ns: int) -> None:
        """Start the heartbeat timer if there are suspected peers, hints or strays."""
        if self.heartbeat_due_ns == NEVER and (self.suspected or self.hints.to or self.copies.strays):
            self.heartbeat_due_ns = now_ns + self.options.heartbeat_ns

    def heartbeat(self, now_ns: int) -> None:
        """Expire hints and unacknowledged handoffs, ping suspected peers, and hand off to the others."""
        self.heartbeat_due_ns = NEVER
        self.hints.expire()
        self.give_up(now_ns)
        self.forget_strangers()
        for peer in self.suspected:
            self.mail.send(peer, Ping(self.placement.view.epoch))
        for peer in list(self.hints.to):
            if peer not in self.suspected:
                self.hand_over(now_ns, peer)
        self.hand_over_strays(now_ns)
        self.arm_heartbeat(now_ns)

    def forget_strangers(self) -> None:
        """Stop suspecting nodes that have left the view."""
        everyone = self.placement.view.everyone()
        self.suspected = {peer: since for peer, since in self.suspected.items() if peer in everyone}

    # -- handoff

    def hand_over(self, now_ns: int, target: NodeId) -> None:
        """Send `target` a window of its hints. Each acknowledgement refills the window."""
        room = self.options.handoff_batch
        room -= sum(1 for handover in self.handovers.values() if handover.target == target)
        room_bytes = self.room_bytes()
        for key in list(islice(self.hints.to.get(target, ()), 2 * self.options.handoff_batch)):
            if room <= 0 or room_bytes <= 0:
                return
            if target not in self.placement.holders(key):
                self.rehome(now_ns, target, key)
                continue
            copy = self.hints.of(target, key)
            if copy.entries:
                cell = encode_copy(copy)
                if self.give(Handover(now_ns, target, key, cell, True)):
                    room -= 1
                    room_bytes -= len(cell)

    def rehome(self, now_ns: int, target: NodeId, key: bytes) -> None:
        """Reassign a hint whose target no longer replicates `key`: merge it locally, or keep it for a new
        replica.
        """
        holders = self.placement.holders(key)
        if not holders:
            return
        copy = self.hints.of(target, key)
        self.hints.drop(target, key)
        if self.copies.node in holders:
            self.copies.take_in(now_ns, key, copy)
        else:
            self.hints.hold(holders[0], key, copy)

    def hand_over_strays(self, now_ns: int) -> None:
        """Send a window of stray keys to the new replicas that have not acknowledged them."""
        strays = self.copies.strays
        room = self.options.handoff_batch - len(self.handovers)
        room_bytes = self.room_bytes()
        for key in list(islice(strays, 2 * self.options.handoff_batch)):
            if room <= 0 or room_bytes <= 0:
                return
            waiting = strays[key] = strays.pop(key)  # Requeue, so that it does not starve the rest.
            cell = encode_copy(self.copies.of(key))
            for target in waiting:
                if target not in self.suspected and self.give(Handover(now_ns, target, key, cell, False)):
                    room -= 1
                    room_bytes -= len(cell)

    def room_bytes(self) -> int:
        """Return how many more bytes of copies may be in flight."""
        return self.options.sync_bytes - sum([len(handover.cell) for handover in self.handovers.values()])

    def give(self, handover: Handover) -> bool:
        """Send a copy to its target. Return False if that key is already in flight to it."""
        place = (handover.target, handover.key)
        if place in self.on_their_way:
            return False
        number = self.copies.stamps.next_number()
        self.handovers[number] = handover
        self.on_their_way[place] = number
        self.mail.to(handover.target).stores.append(Store(number, handover.key, handover.cell))
        return True

    def given(self, now_ns: int, target: NodeId, number: int) -> None:
        """Handle the acknowledgement of a handoff, and delete the local copy once all its targets have it."""
        handover = self.handovers[number]
        if handover.target != target:
            return
        del self.handovers[number]
        self.on_their_way.pop((target, handover.key), None)
        self.report.count("handed_over")
        if handover.hint:
            held = self.hints.of(target, handover.key)
            # A hint that changed in the meantime has to be sent again.
            if held.entries and encode_copy(held) == handover.cell:
                self.hints.drop(target, handover.key)
            if target in self.hints.to:
                self.hand_over(now_ns, target)
            return
        waiting = self.copies.strays.get(handover.key)
        if waiting is not None and encode_copy(self.copies.of(handover.key)) == handover.cell:
            waiting.pop(target, None)
            if not waiting:  # Every new replica has the key.
                del self.copies.strays[handover.key]
                self.copies.remove(handover.key)
            self.hand_over_strays(now_ns)

    def give_up(self, now_ns: int) -> None:
        """Time out handoffs unacknowledged for two heartbeats and suspect their targets. They are resent
        later.
        """
        for number, handover in list(self.handovers.items()):
            if handover.sent_ns + 2 * self.options.heartbeat_ns <= now_ns:
                del self.handovers[number]
                del self.on_their_way[handover.target, handover.key]
                self.suspect(now_ns, handover.target)

    def start_anew(self) -> None:
        """Forget the handoffs in flight: their acknowledgements carry the old epoch and will be rejected."""
        self.handovers.clear()
        self.on_their_way.clear()
        self.forget_strangers()

    def flaw(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        if len(self.on_their_way) != len(self.handovers):
            return f"{len(self.handovers)} handovers, {len(self.on_their_way)} places"
        return ""
