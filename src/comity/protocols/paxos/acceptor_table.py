"""The acceptor of every register: what this replica has promised and accepted, in cells.

Each question is given an answer, which leaves when all that was put is durable; None where it was dropped.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from comity.protocols.paxos.acceptor import Acceptance, Acceptor
from comity.protocols.paxos.ballots import ABOVE_ALL_NODES, NONE, Ballot
from comity.protocols.paxos.common import FLOOR, Common, encode
from comity.protocols.paxos.key_cache import KeyCache
from comity.protocols.paxos.messages import (
    Accept,
    Accepted,
    Conflict,
    Erase,
    Erased,
    Learn,
    Peek,
    Peeked,
    Prepare,
    Promised,
    Survey,
    Surveyed,
)
from comity.protocols.paxos.registers import (
    decode_acceptance,
    decode_register,
    encode_acceptance,
    mark_of,
    readable,
)
from comity.replica import NodeId
from comity.replica.registers import CLIENT


class AcceptorTable:
    """The registers of this replica, and the rules by which it accepts."""

    rules: ClassVar[Acceptor] = Acceptor()

    def __init__(self, common: Common) -> None:
        self.common = common
        self.disk = common.disk
        self.floor = common.number(FLOOR)
        """Registers whose tombstone had a counter up to this were removed: where nothing is stored, nothing
        up to it is accepted."""
        self.known_chosen: KeyCache[Ballot] = KeyCache(common.options.max_cached)
        """Of keys used lately, the highest ballot known to be chosen; forgotten in a restart."""

    # -- registers

    def held(self, key: bytes) -> Acceptance:
        """What this acceptor remembers of the key. Of a removed one it remembers that nothing up to the
        floor may be accepted any more."""
        cell = self.disk.cells.get(CLIENT + key)
        if cell is None:
            return Acceptance((self.floor, ABOVE_ALL_NODES) if self.floor else NONE)
        return self.read(cell)

    def read(self, cell: bytes) -> Acceptance:
        """Raises `InvariantBroken` for bytes that this replica cannot have stored."""
        try:
            return decode_acceptance(cell)
        except msgspec.DecodeError as error:
            raise self.common.report.broken(f"a register cannot be read: {error}") from None

    def store(self, key: bytes, acceptance: Acceptance) -> None:
        """Remember, durably with this turn's write."""
        self.disk.put(CLIENT + key, encode_acceptance(acceptance))

    def removed(self, cell: bytes | None) -> bool:
        """Whether there is a register, but no value in it."""
        return cell is not None and decode_register(self.read(cell).value).value is None

    def note_chosen(self, key: bytes, ballot: Ballot) -> None:
        """The proposal of that ballot is chosen: if it is the one accepted here, it may be read here."""
        known = self.known_chosen.get(key)
        self.known_chosen.put(key, ballot if known is None else max(known, ballot))

    # -- what proposers ask

    def prepare(self, sender: NodeId, item: Prepare) -> Promised | Conflict | None:
        """Phase 1b."""
        if not self.common.follow(sender, item, item.counter):
            return None
        ballot = (item.counter, sender)
        held = self.held(item.key)
        after = self.rules.prepare(held, ballot)
        if after is None:
            return self.refuse(item.key, ballot, held)
        if after != held:
            self.store(item.key, after)
        return Promised(item.key, item.counter, held.accepted, held.value)

    def accept(self, sender: NodeId, item: Accept) -> Accepted | Conflict | None:
        """Phase 2b."""
        if item.following and item.following <= item.counter:
            self.common.report.drop(sender, item, "following ballot is not above")
            return None
        if not readable(item.value, item.counter):
            self.common.report.drop(sender, item, "not a register")
            return None
        if not self.common.follow(sender, item, item.following or item.counter):
            return None
        ballot = (item.counter, sender)
        following = (item.following, sender) if item.following else NONE
        held = self.held(item.key)
        after = self.rules.accept(held, ballot, item.value, following)
        if after is None:
            return self.refuse(item.key, ballot, held)
        if after is not held:
            self.store(item.key, after)
        return Accepted(item.key, item.counter, after.promise == following)

    def refuse(self, key: bytes, ballot: Ballot, held: Acceptance) -> Conflict:
        """A higher ballot was promised. An acceptor's accepted ballots only rise, so one that stands below
        the refused ballot shows that it was never accepted; with one above, nobody can tell."""
        return Conflict(key, ballot[0], held.promise, held.accepted < ballot)

    def peek(self, sender: NodeId, item: Peek) -> Peeked:
        """A cheap read: what was accepted, without a promise."""
        held = self.held(item.key)
        return Peeked(item.number, held.accepted, held.value)

    def learn(self, sender: NodeId, item: Learn) -> None:
        """A proposer knows that its ballots are chosen."""
        if len(item.keys) != len(item.counters):
            self.common.report.drop(sender, item, "ballots without keys")
        elif self.common.follow(sender, item, max(item.counters, default=0)):
            for key, counter in zip(item.keys, item.counters, strict=True):
                self.note_chosen(key, (counter, sender))

    def survey(self, sender: NodeId, item: Survey) -> Surveyed:
        """The answer says that this replica is in the view, and how high its floor is."""
        return Surveyed(item.number)

    # -- removal

    def erase(self, sender: NodeId, item: Erase) -> Erased | None:
        """Remove a tombstone; what is late for it is refused by the floor from now on."""
        if not self.common.follow(sender, item, item.ballot[0]):
            return None
        cell = self.disk.cells.get(CLIENT + item.key)
        if cell is not None:
            if not self.may_erase(self.read(cell), item.ballot):
                return Erased(item.key, item.ballot, False)
            self.disk.put(CLIENT + item.key, None)
            self.known_chosen.pop(item.key)
        self.raise_floor(self.floor_after(item.ballot))
        return Erased(item.key, item.ballot, True)

    def may_erase(self, held: Acceptance, ballot: Ballot) -> bool:
        """Only the very tombstone that all acceptors hold, and nothing promised since (CASPaxos, section
        3.1, step 2d)."""
        return held.accepted == held.promise == ballot and decode_register(held.value).value is None

    def floor_after(self, ballot: Ballot) -> int:
        """Nothing at or below the removed tombstone may come back."""
        return ballot[0]

    def raise_floor(self, floor: int) -> None:
        """Registers up to that counter were removed somewhere."""
        if floor > self.floor:
            self.floor = floor
            self.disk.put(FLOOR, encode(floor))

    def flaw(self, key: bytes) -> str:
        """What contradicts itself in a register; empty where nothing does."""
        cell = self.disk.cells.get(CLIENT + key)
        if cell is None:
            return ""
        held = self.read(cell)
        if held.promise < held.accepted:
            return f"accepted {held.accepted}, above the promise {held.promise}"
        if (held.value is None) != (held.accepted == NONE):
            return f"a value {held.value!r} and ballot {held.accepted} do not agree"
        mark = mark_of(decode_register(held.value).marks, self.common.node)
        if mark > self.common.counter.value:
            return f"its history has ballot {mark} of this node, which was never drawn"
        return ""
