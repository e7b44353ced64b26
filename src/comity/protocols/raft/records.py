"""What a Raft replica writes to its journal, and how it reads it back after a crash; of the log's own
records see `comity.replica.logged`."""

from __future__ import annotations

import msgspec

from comity.replica import Record, Recovered
from comity.replica.logged import Appended, Base, LogRecovery, Natural


class HardState(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """The current term, and whom this replica voted for in it; 0 for nobody."""

    term: Natural
    vote: Natural


_encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(HardState | Appended | Base).decode
"""The body of a record's data; raises `msgspec.DecodeError` for anything else."""


def hard_state_record(term: int, vote: int) -> Record:
    """The record of a term and a vote."""
    return Record(0, _encode(HardState(term, vote)))


class Durable(msgspec.Struct):
    """A replica's durable state: term, vote and log, consistent with its state machine."""

    term: int
    vote: int
    replay: LogRecovery
    recorded_term: int
    """The term that the records name. Where `term` is another, that must be written before anything else
    is."""


def recover(recovered: Recovered) -> Durable:
    """Read records back and fit the log to the durable state machine. Raises `UnusableRecord`."""
    hard_state, replay = HardState(0, 0), LogRecovery()
    for body in replay.read(recovered, decode, "raft"):
        hard_state = body
    term, last_term = hard_state.term, max(replay.log.last_term, recovered.applied_term)
    if last_term > term:
        # Nothing was ever sent in a term that is not durable, so no vote in it can have counted.
        return Durable(last_term, 0, replay, term)
    return Durable(term, hard_state.vote, replay, term)
