"""A participant's state in cross-shard transactions: yes votes, the locks they hold, and outcomes.

The protocol is in `comity.protocols.two_phase`. This table is replicated state. It is small, so each flush
writes it in full.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence

import msgspec

TxnId = tuple[int, int, int]
"""A transaction ID: (coordinator node, its incarnation, sequence number)."""

WHOLE_GROUP = b"\0comity: all keys\0"
"""A lock on this name covers every key of the group. Commands such as FLUSHDB and DBSIZE take it."""
MAX_KEPT_REPLY_BYTES = 4 << 20
"""The limit on the total size of `TxnTable.replies`."""
MAX_ABANDONED = 10_000
"""The limit on `TxnTable.abandoned`, which nothing clears where a tool or a follower replays the log."""


class PreparedTxn(msgspec.Struct, array_like=True):
    """A yes vote: the writes to apply on commit, and the keys that stay locked until the decision."""

    participants: list[int]
    reads: list[bytes]
    """Keys with a shared lock: others may not write them, and may read them until they expire."""
    writes: list[bytes]
    """Keys with an exclusive lock: others may neither read nor write them."""
    effects: list[list[bytes]]
    """The write commands to execute on commit."""
    tried_ms: int
    tried_index: int
    """The log index of the speculative run. With its time `tried_ms`, it makes a rerun give the
    same result.
    """


class TxnOutcome(msgspec.Struct, array_like=True):
    """The decision on a transaction, kept for participants that may still ask. A no vote counts as
    an abort.
    """

    participants: list[int]
    committed: bool
    at_ms: int
    """The time of the decision, by the group's replicated clock."""


class Record(msgspec.Struct, array_like=True):
    """The stored form of a `TxnTable`."""

    votes: list[tuple[TxnId, PreparedTxn]]
    outcomes: list[tuple[TxnId, TxnOutcome]]
    floors: list[tuple[int, int, int]]
    """For each coordinator, the (node, incarnation, sequence number) up to which prepares are rejected."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Record).decode


class TxnTable:
    """The prepared transactions, locks and outcomes of one group.

    It also keeps unreplicated hints, which the node reads and clears: whether locks were released, and which
    outcomes their coordinators have not collected.
    """

    __slots__ = (
        "_readers",
        "_reply_bytes",
        "_writers",
        "abandoned",
        "floors",
        "last_count_change",
        "locks_released",
        "on_incarnation",
        "outcomes",
        "replies",
        "votes",
    )

    def __init__(self, data: bytes = b"", log_index: int = 0) -> None:
        self.votes: dict[TxnId, PreparedTxn] = {}
        self.outcomes: dict[TxnId, TxnOutcome] = {}
        self.replies: dict[TxnId, bytes] = {}
        """The replies in recent yes votes, for a coordinator that asks again after others have committed its
        transaction. Every replica computes them, but none stores them.
        """
        self._reply_bytes = 0
        self.floors: dict[int, tuple[int, int]] = {}
        """For each coordinator node, the (incarnation, sequence) up to which prepares are rejected."""
        self.on_incarnation: Callable[[int, int], None] | None = None
        """Receives a coordinator and its incarnation when its floor moves to a new one."""
        self._writers: dict[bytes, TxnId] = {}
        self._readers: Counter[bytes] = Counter()
        self.locks_released = False
        self.last_count_change = log_index
        """A log index after which no commit has changed the number of keys. It is not stored."""
        self.abandoned: deque[tuple[TxnId, bool, bytes]] = deque(maxlen=MAX_ABANDONED)
        """The outcomes that recovery has dropped, as (transaction, whether it committed, its replies)."""
        if data:
            record = _decode(data)
            self.outcomes = dict(record.outcomes)
            self.floors = {node: (incarnation, number) for node, incarnation, number in record.floors}
            for name, vote in record.votes:
                self.prepare(name, vote)

    def encode(self) -> bytes:
        """Encode the table. An empty table is encoded as no bytes."""
        if not (self.votes or self.outcomes or self.floors):
            return b""
        floors = sorted((node, *floor) for node, floor in self.floors.items())
        return _encode(Record(sorted(self.votes.items()), sorted(self.outcomes.items()), floors))

    # -- locks

    def __bool__(self) -> bool:
        """Return True if any transaction is prepared, so that keys may be locked."""
        return bool(self.votes)

    @property
    def has_pending(self) -> bool:
        """Whether any transaction is undecided or has an outcome that is not yet garbage-collected."""
        return bool(self.votes or self.outcomes)

    def blocks(self, keys: Collection[bytes] | None, writes: bool) -> bool:
        """Return True if reading `keys`, or writing them if `writes`, conflicts with a lock. None means all
        keys.
        """
        if keys is None:
            return bool(self._writers or (writes and self._readers))
        if WHOLE_GROUP in self._writers or (writes and WHOLE_GROUP in self._readers):
            return bool(keys)
        if not self._writers.keys().isdisjoint(keys):
            return True
        return writes and not self._readers.keys().isdisjoint(keys)

    def locked(self, keys: set[bytes]) -> set[bytes]:
        """Return those of `keys` that a lock keeps others from writing."""
        if WHOLE_GROUP in self._writers or WHOLE_GROUP in self._readers:
            return keys
        return (self._writers.keys() & keys) | (self._readers.keys() & keys)

    def with_shared_lock(self, keys: Collection[bytes] | None) -> Collection[bytes]:
        """Return those of `keys` that a shared lock covers. For None, return the names of all such locks."""
        if keys is None:
            return self._readers
        return keys if WHOLE_GROUP in self._readers else [key for key in keys if key in self._readers]

    def prepare(self, name: TxnId, vote: PreparedTxn) -> None:
        """Record a yes vote and acquire its locks."""
        self.votes[name] = vote
        self._writers.update(dict.fromkeys(vote.writes, name))
        if vote.reads:
            self._readers.update(vote.reads)

    def keep_replies(self, name: TxnId, replies: bytes) -> None:
        """Keep the replies of a prepared transaction for as long as its outcome, if there is room."""
        if self._reply_bytes + len(replies) <= MAX_KEPT_REPLY_BYTES:
            self.replies[name] = replies
            self._reply_bytes += len(replies)

    # -- outcomes

    def rejects(self, name: TxnId) -> bool:
        """Return True if a transaction can no longer be prepared: it is decided, or so old that its outcome
        may have been garbage-collected.
        """
        node, incarnation, number = name
        return name in self.outcomes or (incarnation, number) <= self.floors.get(node, (0, 0))

    def record_outcome(
        self, name: TxnId, committed: bool, participants: Sequence[int], now_ms: int
    ) -> PreparedTxn | None:
        """Record a commit or abort and release the locks. Return the yes vote if the transaction was
        prepared.

        Without a yes vote, only an abort is recorded, and only if the transaction could still be prepared.
        """
        vote = self.votes.pop(name, None)
        if vote is not None:
            for key in vote.writes:
                del self._writers[key]
            for key in vote.reads:
                self._readers[key] -= 1
                if not self._readers[key]:
                    del self._readers[key]
            self.locks_released = True
        if vote is not None or not (committed or self.rejects(name)):
            self.outcomes[name] = TxnOutcome(list(participants), committed, now_ms)
        return vote

    def forget(self, name: TxnId, *, exactly: bool) -> None:
        """Garbage-collect an outcome that all participants know, and from now on reject prepares for it and
        for its coordinator's earlier transactions.

        Unless `exactly` is set, also drop the earlier outcomes from the same coordinator incarnation. In that
        case nothing is dropped if this or a later transaction of the coordinator was already forgotten.
        """
        node, incarnation, number = name
        before = self.floors.get(node, (0, 0))
        self.floors[node] = max(before, (incarnation, number))
        if incarnation > before[0] and self.on_incarnation is not None:
            self.on_incarnation(node, incarnation)
        if exactly:
            if (outcome := self.outcomes.get(name)) is not None:
                self.abandoned.append((name, outcome.committed, self.replies.get(name, b"")))
            self._drop_outcome(name)
            return
        if before >= (incarnation, number):
            return
        for other in [other for other in self.outcomes if other[:2] == name[:2] and other[2] <= number]:
            self._drop_outcome(other)

    def _drop_outcome(self, name: TxnId) -> None:
        self.outcomes.pop(name, None)
        self._reply_bytes -= len(self.replies.pop(name, b""))
