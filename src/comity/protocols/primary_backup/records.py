"""Primary-backup WAL records and crash recovery. Entry records are in `comity.replica.logged.recovery`."""

from collections.abc import Sequence

import msgspec

from comity.protocols.primary_backup.terms import epoch_of, make_term
from comity.replica import Record, Recovered, UnusableRecord, View
from comity.replica.logged import Appended, Base, Entry, LogRecovery, Natural

Nodes = tuple[Natural, ...]


class HardState(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The WAL record of the adopted view, its latest term (`reign`), and the joining nodes that
    commits need.
    """

    reign: Natural
    """The latest term: the view's epoch and the primary's start count."""
    nodes: Nodes
    joining: Nodes
    outgoing: Nodes
    counted: Nodes
    """The joining nodes that are required for commits."""


class Replacing(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The WAL record written before installing a snapshot that may roll back applied entries. The snapshot
    ends at `index`, in the term `reign`.
    """

    index: Natural
    reign: Natural


class Replaced(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """The WAL record written after installing a snapshot that may have rolled back applied entries: the log
    restarts, empty, after the entry at `index` of the term `reign`.
    """

    index: Natural
    reign: Natural


_encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(HardState | Appended | Base | Replacing | Replaced).decode
"""The decoder of primary-backup WAL records. It raises `msgspec.DecodeError` on invalid input."""


def hard_state_record(term: int, view: View, counted: tuple[int, ...]) -> Record:
    """Return the WAL record of an adopted view and term."""
    return Record(0, _encode(HardState(term, view.nodes, view.joining, view.outgoing, counted)))


def replacing_record(index: int, term: int) -> Record:
    """Return the WAL record that announces the replacement of the state machine."""
    return Record(0, _encode(Replacing(index, term)))


def replaced_record(index: int, term: int) -> Record:
    """Return the WAL record that restarts the log after `index`."""
    return Record(0, _encode(Replaced(index, term)))


def adopt_view(records: Sequence[Record], view: View, term: int) -> list[Record]:
    """Return the record of `view` if a snapshot of `term` is newer than the hard state among `records`."""
    bodies = (decode(record.data) for record in records if not record.index)
    adopted = max((body.reign for body in bodies if isinstance(body, HardState)), default=0)
    if term <= adopted or view.epoch < epoch_of(term):
        return []
    return [hard_state_record(max(term, make_term(view.epoch, 0)), view, ())]


class DurableState(msgspec.Struct):
    """A replica's durable state, consistent with its state machine."""

    reign: int
    """The recovered term, or 0 if no view was ever adopted."""
    view: View
    counted: tuple[int, ...]
    """The joining nodes that are required for commits."""
    replay: LogRecovery
    """The result of replaying the WAL, with the recovered log."""


def recover(recovered: Recovered) -> DurableState:
    """Replay the WAL and reconcile the log with the durable state machine. Raises `UnusableRecord`."""
    hard_state, replay = HardState(0, (), (), (), ()), _Replay()
    for body in replay.read(recovered, decode, "primary-backup"):
        match body:
            case HardState():
                hard_state = body
            case Replacing():
                replay.replacing = (body.index, body.reign)
            case Replaced():
                replay.replaced(body.index, body.reign)
    term, last_term = hard_state.reign, max(replay.log.last_term, recovered.applied_term)
    if last_term > term:
        raise UnusableRecord(
            f"the state has epoch {epoch_of(last_term)}, but the last adopted view has epoch "
            f"{epoch_of(term)}: records are missing"
        )
    view = View(epoch_of(term), hard_state.nodes, hard_state.joining, hard_state.outgoing)
    return DurableState(term, view, hard_state.counted, replay)


class _Replay(LogRecovery):
    """Log recovery that also handles a rollback to a snapshot."""

    replacing: tuple[int, int] | None = None
    """The (index, term) of an announced replacement. A later entry record shows that it did not happen."""

    def entry(self, index: int, entry: Entry) -> None:
        """Replay an entry record, which shows that an announced replacement did not happen."""
        self.replacing = None
        super().entry(index, entry)

    def replaced(self, index: int, term: int) -> None:
        """Restart the log, empty, after the entry at `index` of `term`, as a `Replaced` record demands."""
        self.log.reset(index, term)
        self.known = True
        self.recorded = (index, term)
        self.replacing = None

    def fit(self, applied: int, applied_term: int) -> None:
        """Reconcile the log with the state machine. If that is the announced snapshot, discard the log."""
        if self.replacing == (applied, applied_term):
            self.log.reset(applied, applied_term)
        else:
            super().fit(applied, applied_term)
