"""Who seems to be there, and what goes over to them (Dynamo 4.6).

A node that does not answer is suspected; a later answer, of any kind, clears it. Once it answers again, what
is held for it goes over, and is forgotten when it has it on its disk. What belongs to others after a change
of view (strays) goes the same way.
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
    """A copy on its way."""

    sent_ns: int
    target: NodeId
    key: bytes
    cell: bytes
    hint: bool
    """Whether it is from the hints; else it is a stray."""


class Handoff:
    """The nodes that are suspected, and the copies on their way to where they belong."""

    def __init__(self, copies: LocalStore, hints: Hints, mail: Mail) -> None:
        self.copies = copies
        self.hints = hints
        self.mail = mail
        self.options = copies.options
        self.placement = copies.placement
        self.report = copies.report
        self.suspected: dict[NodeId, int] = {}
        """Since when."""
        self.handovers: dict[int, Handover] = {}
        self.on_their_way: dict[tuple[NodeId, bytes], int] = {}
        """(target, key) -> the number of its handover."""
        self.heartbeat_due_ns = NEVER

    # -- who is there

    def suspect(self, now_ns: int, peer: NodeId) -> None:
        """A peer did not answer in time."""
        if peer != self.copies.node and peer not in self.suspected:
            self.suspected[peer] = now_ns
            self.report.count("suspicions")
            self.arm_heartbeat(now_ns)

    def heard(self, now_ns: int, peer: NodeId) -> None:
        """A peer is there: what is held for it may go over."""
        if self.suspected.pop(peer, None) is not None and peer in self.hints.to:
            self.hand_over(now_ns, peer)

    def arm_heartbeat(self, now_ns: int) -> None:
        """Ask again in a while those that are suspected, or that something is held for."""
        if self.heartbeat_due_ns == NEVER and (self.suspected or self.hints.to or self.copies.strays):
            self.heartbeat_due_ns = now_ns + self.options.heartbeat_ns

    def heartbeat(self, now_ns: int) -> None:
        """Ping the suspected, hand over to the others, drop what has expired."""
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
        """Only nodes of the view are suspected."""
        everyone = self.placement.view.everyone()
        self.suspected = {peer: since for peer, since in self.suspected.items() if peer in everyone}

    # -- handing over

    def hand_over(self, now_ns: int, target: NodeId) -> None:
        """Send some of what is held for a node; the acknowledgements ask for more."""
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
        """Lists have changed: a hint is for one of those that hold the key now."""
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
        """Send some of the keys that belong to others now to those that have not confirmed them."""
        strays = self.copies.strays
        room = self.options.handoff_batch - len(self.handovers)
        room_bytes = self.room_bytes()
        for key in list(islice(strays, 2 * self.options.handoff_batch)):
            if room <= 0 or room_bytes <= 0:
                return
            waiting = strays[key] = strays.pop(key)  # to the end: the others have their turn
            cell = encode_copy(self.copies.of(key))
            for target in waiting:
                if target not in self.suspected and self.give(Handover(now_ns, target, key, cell, False)):
                    room -= 1
                    room_bytes -= len(cell)

    def room_bytes(self) -> int:
        """How many bytes of copies may still be sent."""
        return self.options.sync_bytes - sum([len(handover.cell) for handover in self.handovers.values()])

    def give(self, handover: Handover) -> bool:
        """Send a copy to where it belongs, unless it is on its way already."""
        place = (handover.target, handover.key)
        if place in self.on_their_way:
            return False
        number = self.copies.stamps.next_number()
        self.handovers[number] = handover
        self.on_their_way[place] = number
        self.mail.to(handover.target).stores.append(Store(number, handover.key, handover.cell))
        return True

    def given(self, now_ns: int, target: NodeId, number: int) -> None:
        """A node has what was handed over on its disk. Unless it was changed since, it is forgotten here."""
        handover = self.handovers[number]
        if handover.target != target:
            return
        del self.handovers[number]
        self.on_their_way.pop((target, handover.key), None)
        self.report.count("handed_over")
        if handover.hint:
            held = self.hints.of(target, handover.key)
            if held.entries and encode_copy(held) == handover.cell:
                self.hints.drop(target, handover.key)
            if target in self.hints.to:
                self.hand_over(now_ns, target)
            return
        waiting = self.copies.strays.get(handover.key)
        if waiting is not None and encode_copy(self.copies.of(handover.key)) == handover.cell:
            waiting.pop(target, None)
            if not waiting:  # All nodes of the key's list have it.
                del self.copies.strays[handover.key]
                self.copies.remove(handover.key)
            self.hand_over_strays(now_ns)

    def give_up(self, now_ns: int) -> None:
        """What was not acknowledged for two heartbeats is sent again once its target answers."""
        for number, handover in list(self.handovers.items()):
            if handover.sent_ns + 2 * self.options.heartbeat_ns <= now_ns:
                del self.handovers[number]
                del self.on_their_way[handover.target, handover.key]
                self.suspect(now_ns, handover.target)

    def start_anew(self) -> None:
        """Another view is in force: handovers of the old one mean nothing."""
        self.handovers.clear()
        self.on_their_way.clear()
        self.forget_strangers()

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        if len(self.on_their_way) != len(self.handovers):
            return f"{len(self.handovers)} handovers, {len(self.on_their_way)} places"
        return ""
