"""Raft's WAL records and crash recovery. Log entry records are in `comity.replica.logged.recovery`."""

import msgspec

from comity.replica import Record, Recovered
from comity.replica.logged import Appended, Base, LogRecovery, Natural


class HardState(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """The current term and the node voted for in it (0 for none)."""

    term: Natural
    vote: Natural


TermStarts = tuple[tuple[Natural, Natural], ...]
"""The (first known index, term) of consecutive terms of a log, in order."""


class CommittedStarts(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """Where the latest committed terms begin. Each record replaces the one before. Since format 16."""

    starts: TermStarts


_encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(HardState | Appended | Base | CommittedStarts).decode
"""The decoder of Raft's WAL records. It raises `msgspec.DecodeError` on invalid input."""


def hard_state_record(term: int, vote: int) -> Record:
    """Return the WAL record for a term and vote."""
    return Record(0, _encode(HardState(term, vote)))


def term_starts_record(starts: TermStarts) -> Record:
    """Return the WAL record for the starts of the committed terms."""
    return Record(0, _encode(CommittedStarts(starts)))


class DurableState(msgspec.Struct):
    """A replica's durable state: term, vote and log, consistent with its state machine."""

    term: int
    vote: int
    replay: LogRecovery
    """The result of replaying the WAL, which holds the log."""
    recorded_term: int
    """The term found in the WAL. If `term` differs, it must be written before any other record."""
    starts: TermStarts = ()
    """Where the latest committed terms begin."""


def recover(recovered: Recovered) -> DurableState:
    """Replay the WAL and reconcile the log with the durable state machine. Raises `UnusableRecord`."""
    hard_state, replay = HardState(0, 0), LogRecovery()
    starts: TermStarts = ()
    for body in replay.read(recovered, decode, "raft"):
        if isinstance(body, CommittedStarts):
            starts = body.starts
        else:
            hard_state = body
    term, last_term = hard_state.term, max(replay.log.last_term, recovered.applied_term)
    if last_term > term:
        # Nothing was ever sent in a term that is not durable, so no vote in it can have counted.
        return DurableState(last_term, 0, replay, term, starts)
    return DurableState(term, hard_state.vote, replay, term, starts)
