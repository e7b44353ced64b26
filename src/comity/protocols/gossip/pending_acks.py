"""Client replies that wait for their turn's writes to become durable."""

from collections import deque

from comity.protocols.gossip.vectors import Counts, dominates, encode_token, pointwise_max
from comity.replica import Answered, RequestId
from comity.replica.registers import DurabilityTracker

PendingReply = tuple[RequestId, bytes, Counts]
"""A held reply: (request, reply, version vector from the request's session token)."""


class UnsyncedTurn:
    """The keys written in one turn and the replies waiting for it, kept until the turn is durable."""

    __slots__ = ("answers", "keys", "number", "vector")

    def __init__(self, number: int) -> None:
        self.number = number
        """The turn's sequence number among the turns that wrote to disk."""
        self.vector: Counts = {}
        """The replica's version vector at the end of the turn."""
        self.keys: dict[bytes, None] = {}
        self.answers: list[PendingReply] = []


class PendingAcks:
    """Holds back client replies until a crash can no longer undo the data that they reveal."""

    def __init__(self, disk: DurabilityTracker, vector: Counts) -> None:
        self.disk = disk
        self.open_turn = UnsyncedTurn(1)
        """The turn in progress."""
        self.unsynced: deque[UnsyncedTurn] = deque()
        self.unsynced_turn_by_key: dict[bytes, int] = {}
        """For each key written by a finished turn that is not yet durable, the number of the last turn that
        wrote it.
        """
        self.transfer_turn = 0
        """The turn in which the last state transfer ended. Reads wait for it: the transferred keys may be
        durable earlier, but the version vector for the readers' tokens is not.
        """
        self.unanswered: dict[RequestId, bool] = {}
        """Requests that were executed but not answered yet, mapped to True for writes."""
        self.durable_vector: Counts = dict(vector)
        """The version vector at the end of the last durable turn."""
        self.token = encode_token(vector)
        """`durable_vector`, encoded as a session token."""

    def hold_reply(
        self, turn: UnsyncedTurn, request: RequestId, reply: bytes, seen: Counts, *, writes: bool
    ) -> None:
        """Hold a reply until `turn` is durable."""
        turn.answers.append((request, reply, seen))
        self.unanswered[request] = writes

    def read_barrier(self, key: bytes) -> UnsyncedTurn | None:
        """Return the turn whose writes must be durable before a read of `key` is answered, or None if it need
        not wait.
        """
        if key in self.open_turn.keys or self.transfer_turn == self.open_turn.number:
            return self.open_turn
        number = max(self.unsynced_turn_by_key.get(key, 0), self.transfer_turn)
        return self.unsynced[number - self.unsynced[0].number] if number > self.disk.synced else None

    def close_turn(self, vector: Counts) -> None:
        """Close the current turn, if it wrote anything, and record its version vector."""
        if not self.disk.close_turn():
            return
        turn = self.open_turn
        turn.vector = dict(vector)
        self.unsynced_turn_by_key.update(dict.fromkeys(turn.keys, turn.number))
        self.unsynced.append(turn)
        self.open_turn = UnsyncedTurn(turn.number + 1)

    def persisted(self, writes: int) -> list[PendingReply]:
        """Record that the first `writes` write batches (one per turn) are durable, and return the client
        replies that waited for them.
        """
        self.disk.persisted(writes)
        answers: list[PendingReply] = []
        while self.unsynced and self.unsynced[0].number <= writes:
            turn = self.unsynced.popleft()
            self.durable_vector = turn.vector
            answers += [answer for answer in turn.answers if self.unanswered.pop(answer[0], None) is not None]
            for key in turn.keys:
                if self.unsynced_turn_by_key.get(key) == turn.number:
                    del self.unsynced_turn_by_key[key]
        self.token = encode_token(self.durable_vector)
        return answers

    def build_reply(self, reply: bytes, seen: Counts) -> Answered:
        """Build a client reply whose session token covers both the session's version vector `seen` and all
        writes that are durable here.
        """
        if dominates(self.durable_vector, seen):
            return Answered(reply, self.token)
        return Answered(reply, encode_token(pointwise_max(self.durable_vector, seen)))

    def find_violation(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        synced, written = self.disk.synced, self.disk.written
        if [turn.number for turn in self.unsynced] != list(range(synced + 1, written + 1)):
            return f"{len(self.unsynced)} disk writes are pending, but {synced} of {written} are durable"
        for key, number in self.unsynced_turn_by_key.items():
            if not synced < number <= written:
                return f"key {key!r} waits for disk write {number}, which is not pending"
        return ""
