"""Turns that are not durable yet, and the answers that wait for them."""

from __future__ import annotations

from collections import deque

from comity.protocols.gossip.vectors import Counts, covers, encode_token, merged
from comity.replica import Answered, RequestId
from comity.replica.registers import DurabilityTracker

Answer = tuple[RequestId, bytes, Counts]
"""(request, reply, what its session had seen)."""


class Turn:
    """What one turn wrote, until it is durable."""

    __slots__ = ("answers", "keys", "number", "vector")

    def __init__(self, number: int) -> None:
        self.number = number
        self.vector: Counts = {}
        self.keys: dict[bytes, None] = {}
        self.answers: list[Answer] = []


class PendingAcks:
    """What clients may be told: nothing that a crash can undo."""

    def __init__(self, disk: DurabilityTracker, vector: Counts) -> None:
        self.disk = disk
        self.open = Turn(1)
        self.unsynced: deque[Turn] = deque()
        self.dirty: dict[bytes, int] = {}
        """The turn that wrote a key last, while that is not durable."""
        self.whole = 0
        """The turn in which a transfer ended. Its cells may be durable before it, but the vector that names
        what they hold, and so the token of those who read them, is not."""
        self.unanswered: dict[RequestId, bool] = {}
        """Requests carried out and not answered yet, and whether they write."""
        self.vector: Counts = dict(vector)
        """What had been delivered at the end of the last durable turn."""
        self.token = encode_token(vector)

    def wait(self, turn: Turn, request: RequestId, reply: bytes, seen: Counts, *, writes: bool) -> None:
        """Keep an answer until that turn is durable."""
        turn.answers.append((request, reply, seen))
        self.unanswered[request] = writes

    def before_reading(self, key: bytes) -> Turn | None:
        """The turn that must be durable before anybody is told what this key holds, None for none."""
        if key in self.open.keys or self.whole == self.open.number:
            return self.open
        number = max(self.dirty.get(key, 0), self.whole)
        return self.unsynced[number - self.unsynced[0].number] if number > self.disk.synced else None

    def close(self, vector: Counts) -> None:
        """The turn ends, and what it wrote is one unit from here on."""
        if not self.disk.close_turn():
            return
        turn = self.open
        turn.vector = dict(vector)
        self.dirty.update(dict.fromkeys(turn.keys, turn.number))
        self.unsynced.append(turn)
        self.open = Turn(turn.number + 1)

    def persisted(self, writes: int) -> list[Answer]:
        """Turns are durable. The answers that waited for them."""
        self.disk.persisted(writes)
        answers: list[Answer] = []
        while self.unsynced and self.unsynced[0].number <= writes:
            turn = self.unsynced.popleft()
            self.vector = turn.vector
            answers += [answer for answer in turn.answers if self.unanswered.pop(answer[0], None) is not None]
            for key in turn.keys:
                if self.dirty.get(key) == turn.number:
                    del self.dirty[key]
        self.token = encode_token(self.vector)
        return answers

    def answered(self, reply: bytes, seen: Counts) -> Answered:
        """An answer, whose token says what the session has seen now: all that is durable here, and what it
        had seen before."""
        if covers(self.vector, seen):
            return Answered(reply, self.token)
        return Answered(reply, encode_token(merged(self.vector, seen)))

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        synced, written = self.disk.synced, self.disk.written
        if [turn.number for turn in self.unsynced] != list(range(synced + 1, written + 1)):
            return f"{len(self.unsynced)} turns wait, {synced} of {written} are durable"
        for key, number in self.dirty.items():
            if not synced < number <= written:
                return f"key {key!r} waits for turn {number}"
        return ""
