"""What a group keeps of transactions over several groups: its votes, the keys that these lock, the outcomes.

The rules are those of `comity.protocols.two_phase`. All of it is part of the replicated state, and small: it
is written whole with each flush.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence

import msgspec

Name = tuple[int, int, int]
"""Of a transaction: the node that began it, which start of that node it was, and a number."""


class PreparedTxn(msgspec.Struct, array_like=True):
    """A yes: what will be done, and what nobody may touch until that is decided."""

    participants: list[int]
    reads: list[bytes]
    """Keys that others may read and not change."""
    writes: list[bytes]
    effects: list[list[bytes]]
    """The commands that change something."""
    tried_ms: int
    tried_index: int
    """The time and the entry of the log as of which they were tried: so they come out the same again."""


class TxnOutcome(msgspec.Struct, array_like=True):
    """What has become of a transaction, for participants that may still ask. A refusal is one."""

    participants: list[int]
    committed: bool
    at_ms: int


class Record(msgspec.Struct, array_like=True):
    """A ledger as the engine holds it."""

    votes: list[tuple[Name, PreparedTxn]]
    outcomes: list[tuple[Name, TxnOutcome]]
    floors: list[tuple[int, int, int]]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Record).decode


class TxnTable:
    """Of one group. released: whether keys were unlocked since somebody last looked. hindered: nodes whose
    transactions have met a lock since then."""

    __slots__ = ("_readers", "_writers", "floors", "hindered", "outcomes", "released", "votes")

    def __init__(self, data: bytes = b"") -> None:
        self.votes: dict[Name, PreparedTxn] = {}
        self.outcomes: dict[Name, TxnOutcome] = {}
        self.floors: dict[int, tuple[int, int]] = {}
        """By node, the incarnation and number up to which nothing is voted for any more."""
        self._writers: dict[bytes, Name] = {}
        self._readers: Counter[bytes] = Counter()
        self.released = False
        self.hindered: set[int] = set()
        if data:
            record = _decode(data)
            self.outcomes = dict(record.outcomes)
            self.floors = {node: (incarnation, number) for node, incarnation, number in record.floors}
            for name, vote in record.votes:
                self.keep(name, vote)

    def encode(self) -> bytes:
        """All of it; b"" for nothing."""
        if not (self.votes or self.outcomes or self.floors):
            return b""
        floors = sorted((node, *floor) for node, floor in self.floors.items())
        return _encode(Record(sorted(self.votes.items()), sorted(self.outcomes.items()), floors))

    # -- locks

    def __bool__(self) -> bool:
        """Whether any key is locked."""
        return bool(self.votes)

    @property
    def open(self) -> bool:
        """Whether anything is to be decided, or to be forgotten."""
        return bool(self.votes or self.outcomes)

    def blocks(self, keys: Collection[bytes] | None, writes: bool) -> bool:
        """Whether somebody may not touch these keys now. keys: None for all there are."""
        if keys is None:
            return bool(self._writers or (writes and self._readers))
        return any(key in self._writers or (writes and key in self._readers) for key in keys)

    def keep(self, name: Name, vote: PreparedTxn) -> None:
        """Vote yes."""
        self.votes[name] = vote
        self._writers.update(dict.fromkeys(vote.writes, name))
        self._readers.update(vote.reads)

    # -- outcomes

    def refuses(self, name: Name) -> bool:
        """Whether there can be no vote for it: it is decided, or so old that it may have been."""
        node, incarnation, number = name
        return name in self.outcomes or (incarnation, number) <= self.floors.get(node, (0, 0))

    def end(
        self, name: Name, committed: bool, participants: Sequence[int], now_ms: int
    ) -> PreparedTxn | None:
        """It is decided, or refused. What was voted for, if that was not decided before."""
        vote = self.votes.pop(name, None)
        if vote is not None:
            for key in vote.writes:
                del self._writers[key]
            for key in vote.reads:
                self._readers[key] -= 1
                if not self._readers[key]:
                    del self._readers[key]
            self.released = True
        if vote is not None or not (committed or self.refuses(name)):
            self.outcomes[name] = TxnOutcome(list(participants), committed, now_ms)
        return vote

    def forget(self, name: Name, *, exactly: bool) -> None:
        """All participants know what has become of it, and, unless `exactly` this one is meant, of all that
        the same start of the node has begun before."""
        node, incarnation, number = name
        before = self.floors.get(node, (0, 0))
        self.floors[node] = max(before, (incarnation, number))
        if exactly:
            self.outcomes.pop(name, None)
            return
        if before >= (incarnation, number):
            return
        for other in [other for other in self.outcomes if other[:2] == name[:2] and other[2] <= number]:
            del self.outcomes[other]
