"""One copy's state, as a function of the entries that it has applied."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

from comity.blocks.replicated import entries
from comity.blocks.replicated.calls import Call, CopyStoppedError, DivergedError
from comity.blocks.replicated.entries import Batch, Snapshot, Vote
from comity.blocks.replicated.methods import Methods
from comity.units import MIB

MAX_STATE_BYTES = 64 * MIB
ENTRY_OVERHEAD_BYTES = 64
DIVERGED = (
    "its state differs from another copy's; a method is not deterministic, a read changed the state, or the "
    "code differs"
)

_LOG = logging.getLogger("comity")


@dataclass
class Checkpoint:
    """A point at which the copies compare their states. A snapshot in the log ends it."""

    snapshot: Snapshot
    digest: bytes
    votes: dict[bytes, bytes] = field(default_factory=dict)
    """Caller -> its digest."""
    voted_s: float | None = None
    """When this copy saw its own vote in the log."""

    @property
    def allies(self) -> int:
        """The number of votes for this copy's state."""
        return list(self.votes.values()).count(self.digest)

    @property
    def is_disputed(self) -> bool:
        """Whether another state has as many votes as this copy's."""
        digests = list(self.votes.values())
        return any(each != self.digest and digests.count(each) >= self.allies for each in digests)


class Machine:
    """The user's object, the table that makes retries harmless, and the open checkpoint."""

    def __init__(self, methods: Methods, snapshot: Snapshot) -> None:
        self._methods = methods
        try:
            self.state: Any = methods.codec.decode(snapshot.state)
        except ValueError as error:
            raise CopyStoppedError(f"this process's code cannot load the snapshot: {error}") from error
        self.index = snapshot.index
        """The index of the last applied entry."""
        self.callers = dict(snapshot.callers)
        self.checkpoint = Checkpoint(snapshot, snapshot.digest()) if snapshot.index else None
        self.changed_index = self.checked_index = snapshot.index
        """The indexes of the last batch with calls, and of the last checkpoint that has begun."""
        self.snapshot_index = self.previous_snapshot_index = max(snapshot.index - 1, 0)
        """The indexes of the last two checkpoints that have ended, or bounds for them after a reload."""
        self.state_bytes = len(snapshot.state)
        self.unchecked_bytes = 0
        """The size of the calls since the last checkpoint began."""
        self.snapshot_error: Exception | None = None
        """Why the state could not be encoded at `checked_index`."""

    def apply_batch(self, batch: Batch, calls: Sequence[Call] = ()) -> bool:
        """Apply the next entry, and answer `calls`. Return False if it is a duplicate or came too late."""
        self.index += 1
        last_sequence, _ = self.callers.get(batch.caller, (0, 0))
        if batch.sequence <= last_sequence or self.index - batch.base > entries.WINDOW:
            return False
        self.callers[batch.caller] = (batch.sequence, self.index)
        for encoded, call in zip_longest(batch.calls, calls):
            self._methods.apply(self.state, encoded, call)
        if batch.calls:
            self.changed_index = self.index
            self.unchecked_bytes += ENTRY_OVERHEAD_BYTES + sum(map(len, batch.calls))
        if batch.checkpoint and self.checkpoint is None:
            self._begin_checkpoint()
        return True

    def apply_vote(self, vote: Vote) -> None:
        """Apply the next entry."""
        self.index += 1
        if self.checkpoint is not None and self.checkpoint.snapshot.index == vote.index:
            self.checkpoint.votes[vote.caller] = vote.digest

    def apply_snapshot(self, snapshot: Snapshot) -> None:
        """Apply the next entry. Raises `DivergedError`."""
        self.index += 1
        if snapshot.index <= self.snapshot_index:
            return
        if self.checkpoint is None or self.checkpoint.snapshot != snapshot:
            raise DivergedError(DIVERGED)
        self.checkpoint = None
        self.previous_snapshot_index, self.snapshot_index = self.snapshot_index, snapshot.index

    def _begin_checkpoint(self) -> None:
        self.checked_index, self.unchecked_bytes = self.index, 0
        oldest = self.index - entries.WINDOW
        self.callers = {caller: last for caller, last in self.callers.items() if last[1] >= oldest}
        try:
            state = encode_state(self._methods, self.state)
        except (TypeError, ValueError) as error:
            if self.snapshot_error is None:
                _LOG.error("%s has no snapshot, so its log grows: %s", self._methods.cls.__qualname__, error)
            self.snapshot_error = error
            return
        self.snapshot_error = None
        snapshot = Snapshot(self.index, state, dict(self.callers))
        self.checkpoint, self.state_bytes = Checkpoint(snapshot, snapshot.digest()), len(state)


def encode_state(methods: Methods, state: object) -> bytes:
    """Encode the user's object. Raises `TypeError` or `ValueError` unless a copy could start from that."""
    encoded = methods.codec.encode(state)
    if len(encoded) > MAX_STATE_BYTES:
        raise ValueError(f"the state has {len(encoded)} bytes, but the limit is {MAX_STATE_BYTES}")
    if methods.codec.encode(methods.codec.decode(encoded)) != encoded:
        raise TypeError("the state changes when it is encoded and decoded")
    return encoded
