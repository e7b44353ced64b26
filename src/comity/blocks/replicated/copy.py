"""The protocol of one copy. `Copy.run` yields commands and pauses, and a driver executes them.

Writes: the waiting calls form a batch, which is appended until the copy sees it in the log. One batch is in
flight at a time, so concurrent callers share appends, and one sequence number for each copy finds duplicates.

Reads: the copy applies the log up to its current end, and then runs the method.

Checkpoints: a batch asks for one, and every copy appends the digest of its state at that entry. A snapshot is
appended only by a copy whose digest has the most votes, and at least two unless no other copy answers. A
diverged copy is thus outvoted before others can load its state. The log before the previous snapshot is then
removed, which leaves slower copies one interval in which to catch up without a reload.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from comity.blocks.replicated import entries
from comity.blocks.replicated.calls import Call, CopyStoppedError, DivergedError
from comity.blocks.replicated.entries import Batch, Entry, Snapshot, Vote
from comity.blocks.replicated.machine import DIVERGED, Machine
from comity.blocks.replicated.methods import Methods, run
from comity.blocks.replicated.stream import DELETED, Pause, Steps, Stream, is_transient
from comity.client.errors import DEFINITE_FAILURES, UnknownOutcomeError
from comity.formats.calls import CommandError
from comity.units import KIB, MIB

MAX_BATCH_BYTES = MIB
CHECKPOINT_BYTES = 256 * KIB
"""A checkpoint is due after calls of this size, or of the size of the state if that is larger."""
QUIET_S = 1.0
CHECKPOINT_S = 10.0
"""It is also due `QUIET_S` after the last call, and `CHECKPOINT_S` after the first."""
SMALL_STATE_BYTES = 32 * KIB
"""For a larger state, which takes longer to encode, both times grow in proportion."""
VOTING_S = 2.0
"""How long a copy waits for a second vote before it stores its snapshot alone."""
DISPUTE_S = 5.0
"""How long a copy whose state is disputed waits for support before it stops."""
MIN_POLL_S = 0.02
MAX_POLL_S = 0.5
RETRY_S = 0.05

_NOT_EXECUTED = DEFINITE_FAILURES | {"CLOSED", "NOAUTH", "NOPERM", "WRONGTYPE"}
_LOG = logging.getLogger("comity")


@dataclass
class _InFlight:
    """A batch that this copy has not yet seen in the log."""

    batch: Batch
    calls: list[Call]
    may_be_logged: bool = False


class _Stopwatch:
    """Measures how long an index has stayed the same."""

    def __init__(self) -> None:
        self._index, self._since_s = -1, 0.0

    def elapsed_s(self, index: int, now_s: float) -> float:
        if index != self._index:
            self._index, self._since_s = index, now_s
        return now_s - self._since_s


class Copy:
    """One copy of a replicated object. Any thread may call `submit`, `time_out` and `close`.

    `caller` must differ from that of every other copy, past or present. `initial` is the state with which the
    object is created if it does not exist.
    """

    def __init__(
        self, methods: Methods, key: str, initial: bytes | None, caller: bytes, clock: Callable[[], float]
    ) -> None:
        self.inbox: deque[Call] = deque()
        self.stopped: CopyStoppedError | None = None
        self.trouble = ""
        """Why calls have to wait, if that is known."""
        self.clock = clock
        self._methods = methods
        self._stream = Stream(key)
        self._initial = None if initial is None else Snapshot(0, initial, {})
        self._caller = caller
        self._is_open = False
        self._machine: Machine | None = None
        self._sequence = 0
        self._in_flight: _InFlight | None = None
        self._writes: deque[Call] = deque()
        self._reads: list[Call] = []
        self._snapshot_waiters: dict[Call, int | None] = {}
        """Each call of `snapshot` -> the index that its snapshot must reach, once that is known."""
        self._first_change = _Stopwatch()
        self._last_change = _Stopwatch()
        self._owes_trim = False
        self._is_healthy = False
        """Whether the last round succeeded. If not, a read comes first, so that calls can be withdrawn."""

    def run(self) -> Steps[None]:
        """Serve calls until the copy stops."""
        poll_s = MIN_POLL_S
        try:
            while self.stopped is None:
                before = self._machine and self._machine.index
                try:
                    yield from self._round()
                except CommandError as error:
                    self._on_error(error)
                    yield Pause(RETRY_S if is_transient(error) else MAX_POLL_S, not is_transient(error))
                    continue
                has_news = before != (self._machine and self._machine.index)
                poll_s = MIN_POLL_S if has_news else min(2 * poll_s, MAX_POLL_S)
                if not self._is_healthy:
                    yield Pause(RETRY_S)
                elif not (self.inbox or self._writes or self._in_flight):
                    yield Pause(poll_s, is_idle=True)
        except CopyStoppedError as error:
            if self.stopped is None and getattr(error.__cause__, "prefix", "") != "CLOSED":
                _LOG.error("the copy of %s has stopped: %s", self._stream.key, error)
            self.stopped = self.stopped or error
        except Exception as error:  # noqa: BLE001  # Callers must not wait for a copy that has failed.
            if self.stopped is None:
                _LOG.exception("the copy of %s has failed", self._stream.key)
            self.stopped = self.stopped or CopyStoppedError(f"it failed: {error!r}")
        finally:
            self.close()
            self.reject_waiting_calls()

    def submit(self, call: Call) -> None:
        """Queue a call. The driver must then end an idle pause."""
        if self.stopped is None:
            self.inbox.append(call)
        if self.stopped is not None:  # Also if it has stopped in between.
            self._reject(call)

    def close(self) -> None:
        """Make `run` end after its current round."""
        self.stopped = self.stopped or CopyStoppedError("it was closed")

    def reject_waiting_calls(self) -> None:
        """Fail all calls, once `run` has ended."""
        for call in self._waiting_calls():
            self._reject(call)

    def _reject(self, call: Call) -> None:
        assert self.stopped is not None
        call.abandon(f"this copy of {self._stream.key!r} has stopped: {self.stopped}", type(self.stopped))

    def time_out(self, call: Call) -> None:
        """Fail a call whose deadline has passed."""
        call.abandon(f"timed out: {self.trouble}" if self.trouble else "timed out")

    # -- one round

    def _round(self) -> Steps[None]:
        self._collect_calls()
        if not self._is_open:
            yield from self._stream.open(self._initial)
            self._is_open = True
        last = None
        if self._is_healthy:
            last = yield from self._append_batch()
        if last is None:
            last = yield from self._stream.last_index(self._machine.index if self._machine else 0)
        yield from self._advance_checkpoint((yield from self._catch_up(last)))
        machine = yield from self._catch_up(last)  # That step may have reloaded it.
        self._is_healthy = machine.checkpoint is None or not machine.checkpoint.is_disputed
        self.trouble = "" if self._is_healthy else "the copies are comparing states that differ"
        if self._is_healthy:
            self._serve_reads(machine)
            self._serve_snapshot_waiters(machine)

    def _collect_calls(self) -> None:
        """Sort the new calls. Reads must be collected before the command that finds the end of the log."""
        while self.inbox:
            call = self.inbox.popleft()
            if call.encoded:
                self._writes.append(call)
            elif call.read is not None:
                self._reads.append(call)
            else:
                self._snapshot_waiters[call] = None
        if self._is_healthy and not self._snapshot_waiters:
            return
        now_s = self.clock()
        for call in self._waiting_calls():
            if now_s >= call.deadline_s:
                self.time_out(call)
        self._writes = deque(call for call in self._writes if not call.future.done())
        self._reads = [call for call in self._reads if not call.future.done()]
        self._snapshot_waiters = {
            call: index for call, index in self._snapshot_waiters.items() if not call.future.done()
        }
        if self._in_flight is not None and all(call.future.done() for call in self._in_flight.calls):
            self._in_flight = None

    def _waiting_calls(self) -> list[Call]:
        in_flight = self._in_flight.calls if self._in_flight else []
        return [*in_flight, *self._writes, *self._reads, *self._snapshot_waiters, *self.inbox.copy()]

    def _on_error(self, error: CommandError) -> None:
        if error.prefix in ("CLOSED", "FAILED", "WRONGTYPE"):
            raise CopyStoppedError(str(error)) from error
        self._is_healthy, self.trouble = False, str(error)
        if self._machine is not None and self._machine.checkpoint is not None:
            self._machine.checkpoint.voted_s = None  # The others may have been unable to vote.
        if not is_transient(error):
            for call in self._waiting_calls():
                call.abandon(str(error))

    def _serve_reads(self, machine: Machine) -> None:
        for call in self._reads:
            assert call.read is not None
            run(partial(call.read, machine.state), call)
        self._reads = []

    # -- writes

    def _append_batch(self) -> Steps[int | None]:
        """Append the batch in flight, or else a new one. Return its index, or None if there is none."""
        assert self._machine is not None
        flight = self._in_flight = self._in_flight or self._next_batch(self._machine)
        if flight is None:
            return None
        try:
            index = yield from self._stream.append(entries.encode(flight.batch))
        except CommandError as error:
            if error.prefix not in _NOT_EXECUTED:
                flight.may_be_logged = True
            elif not flight.may_be_logged:
                self._requeue(flight)
            if not is_transient(error):
                yield from self._stream.last_index(self._machine.index)  # It may have been replaced.
            raise
        if index is None and not flight.may_be_logged:
            self._requeue(flight)
        if index is None or index <= self._machine.index:
            raise CopyStoppedError(DELETED)
        flight.may_be_logged = True
        if index == self._machine.index + 1:
            self._apply(self._machine, flight.batch)
        return index

    def _next_batch(self, machine: Machine) -> _InFlight | None:
        calls: list[Call] = []
        size, now_s = 0, self.clock()
        while self._writes and size < MAX_BATCH_BYTES:
            call = self._writes.popleft()
            if now_s >= call.deadline_s:
                self.time_out(call)
            elif call.claim():
                calls.append(call)
                size += len(call.encoded)
        checkpoint = self._is_checkpoint_due(machine, now_s)
        if not calls and not checkpoint:
            return None
        self._sequence += 1
        encoded = [call.encoded for call in calls]
        return _InFlight(Batch(self._caller, self._sequence, machine.index, encoded, checkpoint), calls)

    def _requeue(self, flight: _InFlight) -> None:
        """Take back a batch that will never be applied."""
        self._in_flight = None
        for call in reversed(flight.calls):
            if not call.future.done():
                call.release()
                self._writes.appendleft(call)

    # -- the log

    def _catch_up(self, last: int) -> Steps[Machine]:
        """Apply the log at least up to the index `last`."""
        while self._machine is None or self._machine.index < last:
            page = [] if self._machine is None else (yield from self._stream.read(self._machine.index + 1))
            if self._machine is None or not self._apply_page(self._machine, page):
                yield from self._reload()
        return self._machine

    def _apply_page(self, machine: Machine, page: list[tuple[int, Entry]]) -> bool:
        """Apply entries. Return False if some are missing."""
        for index, entry in page:
            if index != machine.index + 1:
                return False
            self._apply(machine, entry)
        return bool(page)

    def _apply(self, machine: Machine, entry: Entry) -> None:
        flight = self._in_flight
        if isinstance(entry, Vote):
            machine.apply_vote(entry)
        elif isinstance(entry, Snapshot):
            machine.apply_snapshot(entry)
        elif flight is None or (entry.caller, entry.sequence) != (self._caller, flight.batch.sequence):
            machine.apply_batch(entry)
        elif machine.apply_batch(entry, flight.calls):
            self._in_flight = None
        else:
            self._requeue(flight)  # It came too late, and so does any duplicate.

    def _reload(self) -> Steps[None]:
        """Start again from the newest snapshot."""
        last = yield from self._stream.last_index(self._machine.index if self._machine else 0)
        newest: Snapshot | None = None
        tail: list[tuple[int, Entry]] = []
        position = 0
        while position <= last:
            page = yield from self._stream.read(position)
            if not page:
                raise CopyStoppedError(DELETED)
            if page[0][0] != position:  # A trim: the snapshot that allowed it may be beyond `last`.
                last = yield from self._stream.last_index(last)
            tail += page
            for _, entry in page:
                if isinstance(entry, Snapshot) and (newest is None or entry.index > newest.index):
                    newest, tail = entry, [each for each in tail if each[0] > entry.index]
            position = page[-1][0] + 1
        if newest is None or len(tail) != position - 1 - newest.index:
            raise CopyStoppedError("entries of its stream were removed by another program")
        self._machine = machine = Machine(self._methods, newest)
        self._settle_skipped_batch(machine)
        self._apply_page(machine, tail)

    def _settle_skipped_batch(self, machine: Machine) -> None:
        """Fail the batch in flight if the snapshot that was just loaded may include it."""
        flight = self._in_flight
        if flight is None:
            return
        if machine.callers.get(self._caller, (0, 0))[0] >= flight.batch.sequence:
            outcome = "was executed, but its result is lost"
        elif machine.index - flight.batch.base > entries.WINDOW:
            outcome = "may have been executed"
        else:
            return
        self._in_flight = None
        for call in flight.calls:
            call.fail(UnknownOutcomeError(f"{call.name} {outcome}: this copy fell behind the log"))

    # -- checkpoints

    def _is_checkpoint_due(self, machine: Machine, now_s: float) -> bool:
        if not machine.unchecked_bytes or machine.checkpoint is not None:
            return False
        scale = max(1, machine.state_bytes / SMALL_STATE_BYTES)
        return (
            machine.unchecked_bytes >= max(CHECKPOINT_BYTES, machine.state_bytes)
            or self._last_change.elapsed_s(machine.changed_index, now_s) >= QUIET_S * scale
            or self._first_change.elapsed_s(machine.checked_index, now_s) >= CHECKPOINT_S * scale
            or bool(self._snapshot_waiters)
        )

    def _advance_checkpoint(self, machine: Machine) -> Steps[None]:
        """Take the next step: vote, store the snapshot, or trim the log. Raises `DivergedError`."""
        if self._owes_trim:
            yield from self._stream.trim(machine.previous_snapshot_index + 1)
            self._owes_trim = False
        checkpoint = machine.checkpoint
        if checkpoint is None:
            return
        if self._caller not in checkpoint.votes:
            yield from self._append(Vote(checkpoint.snapshot.index, self._caller, checkpoint.digest))
            return
        if checkpoint.voted_s is None:
            checkpoint.voted_s = self.clock()
        waited_s = self.clock() - checkpoint.voted_s
        if checkpoint.is_disputed:
            if waited_s >= DISPUTE_S:
                raise DivergedError(DIVERGED)
        elif waited_s >= VOTING_S or (checkpoint.allies > 1 and list(checkpoint.votes)[-1] == self._caller):
            yield from self._append(checkpoint.snapshot)
            self._owes_trim = True

    def _append(self, entry: Vote | Snapshot) -> Steps[None]:
        index = yield from self._stream.append(entries.encode(entry))
        if index is None:
            raise CopyStoppedError(DELETED)
        yield from self._catch_up(index)

    def _serve_snapshot_waiters(self, machine: Machine) -> None:
        for call, known in self._snapshot_waiters.items():
            index = self._snapshot_waiters[call] = machine.changed_index if known is None else known
            if machine.snapshot_index >= index and not self._owes_trim:
                call.succeed(None)
            elif machine.snapshot_error is not None and machine.checked_index >= index:
                call.fail(machine.snapshot_error)
