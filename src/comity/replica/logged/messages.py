"""Base classes of the messages of log-based protocols.

Each protocol subclasses these with its own tags. Every message starts with the sender's term (or epoch). No
message names its receiver, so one object can be sent to several followers. The transport envelope carries the
group and the sender.
"""

from typing import Annotated

import msgspec

from comity.replica.effects import EntryKind, SnapshotChunk
from comity.replica.members import decode_members

Natural = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
"""A non-negative 63-bit integer. `comity.replica.term_bound` further limits the terms that are accepted."""

COMMAND = int(EntryKind.COMMAND)
NOOP = int(EntryKind.NOOP)
MEMBERS = int(EntryKind.MEMBERS)


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One entry of a log; its index is its position."""

    term: Natural
    """The term in which the entry was created. Terms never decrease along a log."""
    kind: Annotated[int, msgspec.Meta(ge=0, le=2)]
    """An `EntryKind`."""
    payload: bytes


class Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base class of log protocol messages, which all carry a term."""

    term: Natural


class Append(Message, frozen=True):
    """A request to append `entries` after the entry (previous_index, previous_term).

    `commit` is the sender's commit index, which may be beyond the receiver's log.
    """

    previous_index: Natural
    previous_term: Natural
    commit: Natural
    entries: list[Entry]


class AppendReply(Message, frozen=True):
    """An acknowledgement that the log is durable and matches the leader's up to `match`.

    A nonzero `rejected` is the previous_index of an Append that failed the consistency check. (hint_index,
    hint_term) is then the last entry at or before it that could match the leader's log.
    """

    match: Natural
    rejected: Natural = 0
    hint_index: Natural = 0
    hint_term: Natural = 0


class Heartbeat(Message, frozen=True):
    """A leader's heartbeat, carrying its commit index."""

    commit: Natural
    round: Natural
    """The round number to echo in the reply, or 0 if no reply is wanted."""


class HeartbeatReply(Message, frozen=True):
    """A follower's acknowledgement of a heartbeat round."""

    round: Natural
    received: Natural
    """The index up to which the follower's log is known to match the leader's, durable or not."""


class InstallSnapshot(Message, frozen=True):
    """One chunk of the snapshot at (index, last_term). The other fields are those of `SnapshotChunk`."""

    index: Natural
    last_term: Natural
    members: bytes
    cursor: bytes
    next_cursor: bytes
    data: bytes

    def chunk(self) -> SnapshotChunk:
        """Return this message's chunk in the form that the host stores."""
        return SnapshotChunk(
            self.index, self.last_term, self.members, self.cursor, self.next_cursor, self.data
        )


class SnapshotReply(Message, frozen=True):
    """A request for the chunk at `cursor` of the snapshot at `index`. An empty cursor means the start."""

    index: Natural
    cursor: bytes


class ReadIndex(Message, frozen=True):
    """A follower's request for a log index at which a batch of reads is linearizable."""

    number: Natural
    """The ID of the batch. IDs count up from a random value, so they are unlikely to repeat after a
    restart.
    """


class ReadIndexReply(Message, frozen=True):
    """The read index for batch `number`, or a rejection if `refused` is set."""

    number: Natural
    index: Natural
    refused: bool = False


def flaw_of(message: Append, kinds: int = NOOP) -> str:
    """Return why an Append is malformed, or "" if it is valid. `kinds` is the highest `EntryKind` allowed."""
    term = message.previous_term
    if term > message.term or (message.previous_index == 0) != (term == 0):
        return "impossible previous entry"
    for entry in message.entries:
        if not 0 < entry.term <= message.term or entry.term < term:
            return "impossible terms of entries"
        term = entry.term
        if entry.kind > kinds:
            return "unknown kind of entry"
        if entry.kind == MEMBERS:
            try:
                decode_members(entry.payload)
            except msgspec.DecodeError:
                return "unreadable membership"
    return ""


def flaw_of_snapshot(message: InstallSnapshot) -> str:
    """Return why an InstallSnapshot is malformed, or "" if it is valid."""
    if not 0 < message.last_term <= message.term or message.index == 0:
        return "impossible snapshot"
    try:
        decode_members(message.members) if message.members else None
    except msgspec.DecodeError:
        return "unreadable membership"
    return ""
