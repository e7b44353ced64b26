"""The acceptor state of every key, kept in the replica's local key-value storage.

A request handler returns its responses, which are sent once this turn's write is durable.
"""

from collections.abc import Iterable, Iterator
from itertools import repeat
from typing import ClassVar

import msgspec
from msgspec.structs import astuple

from comity.protocols.paxos.acceptor import Acceptance, Acceptor
from comity.protocols.paxos.ballots import ABOVE_ALL_NODES, NONE, Ballot
from comity.protocols.paxos.common import BALLOT_FLOOR_KEY, SharedState, encode
from comity.protocols.paxos.key_cache import BallotCache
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
    decode_ballots,
    decode_register,
    encode_acceptance,
    is_valid_register,
    mark_of,
)
from comity.replica import NodeId
from comity.replica.registers import CLIENT
from comity.replica.term_bound import ALWAYS_PLAUSIBLE_STEP


class AcceptorTable:
    """A replica's acceptors, one per key."""

    rules: ClassVar[Acceptor] = Acceptor()
    """The stateless rules that decide whether to promise or accept a ballot."""

    def __init__(self, common: SharedState) -> None:
        self.common = common
        """The state shared by all components of this replica."""
        self.disk = common.disk
        self.erased_ballot_floor = common.load_int(BALLOT_FLOOR_KEY)
        """The floor: the highest ballot counter of any tombstone erased here, or the highest floor that a
        peer has reported. An absent key accepts only higher ballots.
        """
        self.known_chosen = BallotCache(common.options.max_cached)
        """For keys with a recently chosen value, the highest ballot known to be chosen, which allows
        local session reads of its value. Not persisted.
        """

    # -- registers

    def load(self, key: bytes) -> Acceptance:
        """Return the acceptor state of `key`. An absent key rejects ballots up to that of any erased
        tombstone.
        """
        return self.decode_state(self.disk.cells.get(CLIENT + key))

    def decode_state(self, cell: bytes | None) -> Acceptance:
        """Decode a stored acceptor state, or return that of an absent key for None. Raises `InvariantBroken`
        if it is corrupt.
        """
        if cell is None:
            floor = self.erased_ballot_floor
            return Acceptance((floor, ABOVE_ALL_NODES) if floor else NONE)
        try:
            return decode_acceptance(cell)
        except msgspec.DecodeError as error:
            raise self.common.report.broken(f"a register cannot be read: {error}") from None

    def is_tombstone(self, cell: bytes | None) -> bool:
        """Return True if the encoded acceptor state `cell` exists but holds no client value: a tombstone, or
        only a promise.
        """
        return cell is not None and decode_register(self.decode_state(cell).value).value is None

    # -- requests from proposers

    def prepare(self, sender: NodeId, item: Prepare) -> Promised | Conflict | None:
        """Handle a Prepare (phase 1b)."""
        if not self.common.observe_counter(sender, item, item.counter):
            return None
        ballot = (item.counter, sender)
        held = self.load(item.key)
        after = self.rules.prepare(held, ballot)
        if after is None:
            return self.conflict(item.key, ballot, held)
        if after != held:
            self.disk.put(CLIENT + item.key, encode_acceptance(after))
        return Promised(item.key, item.counter, held.accepted, held.value)

    def accept(self, sender: NodeId, items: Iterable[Accept]) -> list[Accepted | Conflict]:
        """Handle a batch of Accepts (phase 2b)."""
        answers: list[Accepted | Conflict] = []
        changed: dict[bytes, bytes] = {}
        get, accept = self.disk.cells.get, self.rules.accept
        for item in items if sender == self.common.node else self.valid_accepts(sender, items):
            key, counter, following_counter, value = astuple(item)
            ballot = (counter, sender)
            following = (following_counter, sender) if following_counter else NONE
            stored_key = CLIENT + key
            held = self.decode_state(changed[stored_key] if stored_key in changed else get(stored_key))
            after = accept(held, ballot, value, following)
            if after is None:
                answers.append(self.conflict(key, ballot, held))
                continue
            if after is not held:
                changed[stored_key] = encode_acceptance(after)
            answers.append(Accepted(key, counter, after.promise == following))
        self.disk.put_all(changed)
        return answers

    def valid_accepts(self, sender: NodeId, items: Iterable[Accept]) -> Iterator[Accept]:
        """Yield a peer's well-formed Accepts, and raise our ballot counter to theirs. Drop the others."""
        common, drop = self.common, self.common.report.drop
        highest = common.counter.value
        plausible = highest + ALWAYS_PLAUSIBLE_STEP
        for item in items:
            counter = item.counter
            newest = item.following or counter
            if item.following and newest <= counter:
                drop(sender, item, "following ballot is not above")
            elif not is_valid_register(item.value, counter):
                drop(sender, item, "not a register")
            elif newest <= plausible or common.observe_counter(sender, item, newest):
                highest = max(highest, newest)
                yield item
        common.counter.advance_past(highest)

    def conflict(self, key: bytes, ballot: Ballot, held: Acceptance) -> Conflict:
        """Return the Conflict response for a ballot below the current promise.

        The response also says whether `ballot` was never accepted here. Accepted ballots only increase, so
        that is certain if the last one is lower.
        """
        return Conflict(key, ballot[0], held.promise, held.accepted < ballot)

    def peek(self, sender: NodeId, item: Peek) -> Peeked:
        """Return the last accepted ballot and value, without making a promise."""
        held = self.load(item.key)
        return Peeked(item.number, held.accepted, held.value)

    def learn(self, sender: NodeId, item: Learn) -> None:
        """Record the ballots that a proposer reports as chosen."""
        if len(item.keys) != len(item.counters):
            self.common.report.drop(sender, item, "ballots without keys")
        elif self.common.observe_counter(sender, item, max(item.counters, default=0)):
            self.known_chosen.put_highest(zip(item.keys, zip(item.counters, repeat(sender)), strict=True))

    def survey(self, sender: NodeId, item: Survey) -> Surveyed:
        """Confirm that this replica is in the view.

        The message that carries the response also reports our highest erased ballot counter (the floor).
        """
        return Surveyed(item.number)

    # -- tombstone removal

    def erase(self, sender: NodeId, item: Erase) -> Erased | None:
        """Erase a tombstone, and raise the minimum ballot for absent keys so that delayed messages cannot
        bring the key back.
        """
        if not self.common.observe_counter(sender, item, item.ballot[0]):
            return None
        cell = self.disk.cells.get(CLIENT + item.key)
        if cell is not None:
            if not self.may_erase(self.decode_state(cell), item.ballot):
                return Erased(item.key, item.ballot, False)
            self.disk.put(CLIENT + item.key, None)
            self.known_chosen.pop(item.key)
        self.raise_floor(self.floor_after(item.ballot))
        return Erased(item.key, item.ballot, True)

    def may_erase(self, held: Acceptance, ballot: Ballot) -> bool:
        """Return True if `held` is the tombstone of `ballot`, with no later promise (CASPaxos 3.1, 2d)."""
        return held.accepted == held.promise == ballot and decode_register(held.value).value is None

    def floor_after(self, ballot: Ballot) -> int:
        """Return the ballot counter that absent keys must exceed after the tombstone of `ballot` is
        erased.
        """
        return ballot[0]

    def raise_floor(self, floor: int) -> None:
        """Raise and persist the floor: the ballot counter that a proposal for an absent key must exceed."""
        if floor > self.erased_ballot_floor:
            self.erased_ballot_floor = floor
            self.disk.put(BALLOT_FLOOR_KEY, encode(floor))

    def find_violation(self, key: bytes) -> str:
        """Describe a violated invariant of the acceptor state of `key`, or return ""."""
        cell = self.disk.cells.get(CLIENT + key)
        if cell is None:
            return ""
        try:
            promise, accepted, marks = decode_ballots(cell)
        except msgspec.DecodeError as error:
            return f"a register cannot be read: {error}"
        if promise < accepted:
            return f"accepted {accepted}, above the promise {promise}"
        if (marks is None) != (accepted == NONE):
            value = self.decode_state(cell).value
            return f"the value {value!r} is inconsistent with the accepted ballot {accepted}"
        mark = mark_of(marks or (), self.common.node)
        if mark > self.common.counter.value:
            return f"its history has ballot {mark} of this node, which was never issued"
        return ""
