"""A copy's part in a log of format 1, which records neither outcomes nor copies.

A batch asks for a checkpoint, and every copy appends the digest of its state at that entry. A snapshot is
appended only by a copy whose digest has the most votes, and at least two unless no other copy answers.
"""

import logging
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from itertools import zip_longest
from typing import Any

from comity.blocks.replicated.calls import Call, DivergedError
from comity.blocks.replicated.methods import DEFECTS, answer_for
from comity.blocks.replicated.protocol.checkpoints import Schedule
from comity.blocks.replicated.protocol.entries import Batch, Entry, Snapshot, Vote
from comity.blocks.replicated.protocol.local import Encoded, Local
from comity.blocks.replicated.protocol.position import Position
from comity.blocks.replicated.values.snapshots import freeze

VOTING_S = 2.0
"""How long a copy waits for a second vote before it stores its snapshot alone."""
DISPUTE_S = 5.0
"""How long a copy whose state is disputed waits for support before it stops."""
DIVERGED = (
    "its state differs from another copy's; a method is not deterministic, a read changed the state, or the "
    "code differs"
)
_LOG = logging.getLogger("comity")


@dataclass
class _Checkpoint:
    """A point at which the copies compare their states. A snapshot in the log ends it."""

    callers: dict[bytes, tuple[int, int]]
    encoding: Future[Encoded] | None = None
    snapshot: Snapshot | None = None
    digest: bytes = b""
    votes: dict[bytes, bytes] = field(default_factory=dict)
    """Caller -> its digest."""
    voted_s: float | None = None
    """When this copy saw its own vote in the log."""

    @property
    def allies(self) -> int:
        return list(self.votes.values()).count(self.digest)

    @property
    def is_disputed(self) -> bool:
        """Whether another state has as many votes as this copy's."""
        digests = list(self.votes.values()) if self.digest else []
        return any(each != self.digest and digests.count(each) >= self.allies for each in digests)


class FirstReplica:
    """It has the methods of `Replica`, but executes and answers each batch as soon as it reads it."""

    is_tentative = False

    def __init__(self, local: Local, snapshot: Snapshot) -> None:
        self.state: Any = local.methods.load(snapshot.state)
        index, bound = snapshot.index, max(snapshot.index - 1, 0)
        self.position = Position(index, dict(snapshot.callers), index, index, bound, bound)
        self.schedule = Schedule(local, self.position, len(snapshot.state))
        self._local = local
        self._checkpoint = _Checkpoint(snapshot.callers, None, snapshot, snapshot.digest()) if index else None
        self._suspect_index = self._failed_index = 0
        self._is_loading = True

    @property
    def stores_at_close(self) -> bool:
        """Whether to store a last snapshot: not if any call raised an exception while it was loading."""
        has_failures = self._failed_index > self.position.snapshot_index
        return self._local.is_used and not (has_failures or self.is_suspect)

    @property
    def applied_index(self) -> int:
        """The last batch that the state includes."""
        return self.position.changed_index

    @property
    def is_settled(self) -> bool:
        """Whether no checkpoint is open."""
        return self._checkpoint is None

    @property
    def is_suspect(self) -> bool:
        """Whether a call since the last snapshot may have failed only here. Storing would make that final."""
        return self._suspect_index > self.position.snapshot_index

    @property
    def trouble(self) -> str:
        """Why the state cannot be used now, or ""."""
        is_disputed = self._checkpoint is not None and self._checkpoint.is_disputed
        return "the copies are comparing states that differ" if is_disputed else ""

    def apply(self, entry: Entry) -> None:
        """Apply the next entry. Raises `CopyStoppedError`."""
        position = self.position
        position.index += 1
        if isinstance(entry, Batch) and position.admit(entry):
            self._execute(entry)
            if entry.checkpoint and self._encoded_checkpoint() is None:
                position.begin_checkpoint()
                finish = partial(freeze(self._local.methods.codec, self.state).finish, {})
                self._checkpoint = _Checkpoint(dict(position.callers), self._local.encode_later(finish))
        elif isinstance(entry, Vote) and self._checkpoint and entry.index == position.checked_index:
            self._checkpoint.votes[entry.caller] = entry.digest
        elif isinstance(entry, Snapshot) and entry.index > position.snapshot_index:
            checkpoint = self._encoded_checkpoint()
            if checkpoint is None or checkpoint.snapshot != entry:
                raise DivergedError(DIVERGED)
            self._checkpoint = None
            position.end_checkpoint()

    def _execute(self, batch: Batch) -> None:
        flight = self._local.flight_of(batch)
        for number, (encoded, call) in enumerate(zip_longest(batch.calls, flight.calls if flight else ())):
            name, args, kwargs = self._local.methods.decode(encoded)
            identity = (batch.caller, batch.sequence, number)
            result = self._local.methods.apply(self.state, (name, args, kwargs), identity)
            if call is not None:
                answer_for(call, result)()
            elif type(result.error).__name__ in DEFECTS:
                if not self.is_suspect:
                    _LOG.warning(
                        "%s: a logged call of %s raises %r, and format 1 does not say what it had done. "
                        "This copy stores no snapshot alone until you call snapshot()",
                        *(self._local.key, name, result.error),
                    )
                self._suspect_index = self.position.index
            elif result.error is not None and self._is_loading:
                self._failed_index = self.position.index

    def _encoded_checkpoint(self) -> _Checkpoint | None:
        """Wait for the open checkpoint's state. There is no checkpoint if that cannot be encoded."""
        checkpoint, index = self._checkpoint, self.position.checked_index
        if checkpoint is not None and checkpoint.encoding is not None:
            if encoded := self.schedule.collect(index, checkpoint.encoding):
                checkpoint.snapshot = Snapshot(index, encoded[0], checkpoint.callers)
                checkpoint.encoding, checkpoint.digest = None, checkpoint.snapshot.digest()
            else:
                self._checkpoint = None
        return self._checkpoint

    def advance(self) -> None:
        """Take up a state that has been encoded."""
        self._is_loading = False
        if self._checkpoint and self._checkpoint.encoding and self._checkpoint.encoding.done():
            self._encoded_checkpoint()

    def restart_voting(self) -> None:
        """Give the others their time again, because they may have been unable to vote."""
        if self._checkpoint is not None:
            self._checkpoint.voted_s = None

    def screen(self, call: Call) -> str:
        """Let every write pass, since nothing is known about the other copies."""
        return ""

    def batch(self, calls: list[Call]) -> Batch:
        """Return the entry for some writes. One without any asks for a checkpoint."""
        local, encoded = self._local, [call.encoded for call in calls]
        return Batch(local.host.caller, local.next_sequence(), self.position.index, encoded, not calls)

    def next_entry(self, *, wants_snapshot: bool) -> Entry | None:
        """Return what this copy owes the log. Raises `DivergedError`."""
        checkpoint, local = self._checkpoint, self._local
        caller, now_s = local.host.caller, local.host.now_s()
        if checkpoint is None:
            # A newer sequence number would void the batch in flight.
            may_ask = local.is_used and local.flight is None
            return self.batch([]) if may_ask and self.schedule.is_due(wants_snapshot) else None
        if checkpoint.snapshot is None:
            return None
        if caller not in checkpoint.votes:
            if checkpoint.allies or wants_snapshot or not self.is_suspect:
                return Vote(checkpoint.snapshot.index, caller, checkpoint.digest)
            if not checkpoint.is_disputed:
                return None
        if checkpoint.voted_s is None:
            checkpoint.voted_s = now_s
        waited_s = now_s - checkpoint.voted_s
        if checkpoint.is_disputed:
            if waited_s >= DISPUTE_S:
                raise DivergedError(DIVERGED)
        elif waited_s >= VOTING_S or (checkpoint.allies > 1 and list(checkpoint.votes)[-1] == caller):
            return checkpoint.snapshot
        return None
