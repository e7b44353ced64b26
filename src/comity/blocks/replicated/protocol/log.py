"""Keeps a replica in step with the stream: it loads the newest snapshot, reads on, and appends."""

import logging
from collections.abc import Callable

from msgspec.structs import replace

from comity.blocks.replicated.calls import CopyStoppedError
from comity.blocks.replicated.code import Code
from comity.blocks.replicated.protocol import entries, ledger
from comity.blocks.replicated.protocol.entries import Batch, Calls, Entry, Snapshot, State, Upgrade
from comity.blocks.replicated.protocol.format_1 import FirstReplica
from comity.blocks.replicated.protocol.local import InFlight, Local
from comity.blocks.replicated.protocol.replay import ReloadError
from comity.blocks.replicated.protocol.replica import Replica
from comity.blocks.replicated.protocol.stream import Steps, Stream, StreamReplacedError
from comity.client.errors import UnknownOutcomeError

AnyReplica = Replica | FirstReplica

ABSENCE_S = 1.5
"""After this long without an answer, the stream may have been restored and have grown again."""

_LOG = logging.getLogger("comity")


def _without_state(entry: Entry) -> Entry:
    """Return what is worth keeping in order to recognize an entry."""
    return replace(entry, state=b"") if isinstance(entry, Snapshot | State) else entry


class Log:
    """`requeue` takes back the batch in flight, once it is clear that it will never be executed."""

    def __init__(self, local: Local, requeue: Callable[[InFlight], None]) -> None:
        self.stream = Stream(local.key, accept_lost_writes=local.accepts_lost_writes)
        self.replica: AnyReplica | None = None
        """None until it is loaded. Set it to None to have it loaded again."""
        self.index = 0
        """The last entry that any replica of this copy has read."""
        self.loaded_index = 0
        """The snapshot from which it last tried to start."""
        self.has_ledger = False
        """Whether it has seen a snapshot of format 2."""
        self._local = local
        self._requeue = requeue
        self._has_loaded = False
        self._last_applied: tuple[int, Entry] | None = None
        self._answered_s = local.host.now_s()
        self._was_absent = False

    def note_answer(self, at_s: float) -> None:
        """Record that the store has answered at this time. For any thread."""
        if at_s - self._answered_s > ABSENCE_S:
            self._was_absent = True
        self._answered_s = max(self._answered_s, at_s)

    def _check_history(self) -> Steps[None]:
        """Follow an answer of the store. After an absence, compare the last applied entry with the stream's,
        whose indexes alone may repeat. If it has been trimmed, have the replica loaded again.
        """
        self.note_answer(self._local.host.now_s())
        if self._was_absent and self._last_applied is not None:
            index, applied = self._last_applied
            stored = dict((yield from self.stream.read(index, 1))).get(index)
            if stored is None:
                self.replica = self._last_applied = None
            elif entries.fields_of(_without_state(stored)) != entries.fields_of(applied):
                raise StreamReplacedError
        self._was_absent = False

    def catch_up(self, last: int, entry: Entry | None = None) -> Steps[AnyReplica]:
        """Apply the log at least up to the index `last`. Pass the `entry` there to save reading it."""
        yield from self._check_history()
        if entry is not None:
            self._apply_page([(last, entry)])
        while True:
            if self.replica is None:
                yield from self._reload()
            elif (index := self.replica.position.index) < last:
                page = yield from self.stream.read(index + 1)
                yield from self._check_history()
                if not self._apply_page(page):
                    self.replica = None
            else:
                flight = self._local.flight
                if flight and isinstance(self.replica, Replica) and self.replica.has_lost_flight:
                    self._requeue(flight)
                try:
                    self.replica.advance()
                except ReloadError:
                    self.replica = None
                else:
                    return self.replica

    def append(self, entry: Entry) -> Steps[AnyReplica]:
        """Append an entry that does no harm if it is lost or repeated, and apply the log up to it."""
        index = yield from self.stream.append(entry)
        if index is None or index <= self.index:
            raise StreamReplacedError
        return (yield from self.catch_up(index, entry))

    def _apply_page(self, page: list[tuple[int, Entry]]) -> bool:
        """Apply entries. Return False if some are missing."""
        for index, entry in page:
            replica = self.replica
            if replica is None or index != replica.position.index + 1:
                return False
            replica.apply(entry)
            self.index = max(self.index, index)
            self._last_applied = index, _without_state(entry)
            if isinstance(entry, Upgrade) and isinstance(replica, FirstReplica):
                self.replica = self._upgraded(replica)
            elif isinstance(entry, Batch | Calls):
                flight = self._local.flight_of(entry)
                if flight is not None and not replica.position.includes(entry):
                    self._requeue(flight)  # It came too late, and so does any duplicate.
            elif isinstance(entry, State):
                self.has_ledger = True
        return bool(page)

    def _upgraded(self, old: FirstReplica) -> Replica:
        old.position.changed_index = old.position.index
        return Replica(self._local, ledger.Ledger(old.position), old.state, old.schedule.state_bytes)

    def read_from_snapshot(self) -> Steps[tuple[Snapshot | State, list[tuple[int, Entry]]]]:
        """Return the newest snapshot, and the entries after its checkpoint."""
        last = yield from self.stream.last_index(self.index)
        newest: Snapshot | State | None = None
        tail: list[tuple[int, Entry]] = []
        position = 0
        while position <= last:
            page = yield from self.stream.read(position)
            if not page:
                raise StreamReplacedError
            if page[0][0] != position:  # A trim: the snapshot that allowed it may be beyond `last`.
                last = yield from self.stream.last_index(last)
            tail += page
            for _, entry in page:
                if isinstance(entry, Snapshot | State) and (newest is None or entry.index > newest.index):
                    newest, tail = entry, [each for each in tail if each[0] > entry.index]
            position = page[-1][0] + 1
        if newest is None or len(tail) != position - 1 - newest.index:
            raise CopyStoppedError("entries of its stream were removed by another program")
        return newest, tail

    def _reload(self) -> Steps[None]:
        """Start again from the newest snapshot."""
        newest, tail = yield from self.read_from_snapshot()
        self.loaded_index, self.has_ledger = newest.index, isinstance(newest, State)
        if isinstance(newest, State):
            self._check_owner(newest.code)
            state = self._local.methods.load(newest.state, newest.code.fields)
            self._local.methods.check_stored(state)
            self.replica = Replica(
                self._local, ledger.decoder.decode(newest.ledger), state, len(newest.state)
            )
        else:
            self.replica = FirstReplica(self._local, newest)
        self._settle_skipped_batch(self.replica)
        self._apply_page(tail)
        if not self._has_loaded:
            self._has_loaded = True
            if self._local.accepted_index > self.index:  # It would accept calls that are yet to be made.
                _LOG.warning(
                    "%s: accept_history is beyond the end of the log, so it accepts nothing", self._local.key
                )
                self._local.accepted_index = 0
            if isinstance(self.replica, FirstReplica):
                _LOG.warning(
                    "%s has format 1, which records neither outcomes nor the copies' code. Changed code "
                    "can change acknowledged results or stop other copies, and a shared constant or a new "
                    "field can stop a copy. Call upgrade() once every process knows format 2",
                    self._local.key,
                )

    def _check_owner(self, code: Code) -> None:
        local = self._local
        if not (local.is_named or self._has_loaded) and code.is_of_other_class(local.code):
            cls = local.methods.cls.__name__
            raise CopyStoppedError(
                f"its key belongs to {code.name or 'a class'} of {code.script or code.origin}. Give this "
                f"object a name of its own. If the class has only moved, write "
                f"ReplicatedObject({cls}, store, {local.key!r})"
            )

    def _settle_skipped_batch(self, replica: AnyReplica) -> None:
        """Fail the batch in flight if the snapshot that was just loaded may include it."""
        flight, position = self._local.flight, replica.position
        if flight and (
            position.includes(flight.batch) or position.index - flight.batch.base > entries.WINDOW
        ):
            self._local.flight = None
            for call in flight.calls:
                call.fail(
                    UnknownOutcomeError(f"{call.name} may have been executed: this copy fell behind the log")
                )
