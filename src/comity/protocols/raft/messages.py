"""Raft's messages and their codec. The shared base classes are in `comity.replica.logged.messages`."""

import msgspec

from comity.protocols.raft.records import TermStarts
from comity.replica import Codec
from comity.replica.logged import Entry, Natural, messages


class RequestVote(messages.Message, frozen=True, tag=1):
    """A vote request from a candidate in `term` whose log ends at (last_index, last_term)."""

    last_index: Natural
    last_term: Natural
    transfer: bool = False
    """Whether the leader requested this election, so that voters vote even if they believe that it
    is alive.
    """
    starts: TermStarts = ()
    """Where the latest terms begin in the candidate's log."""


class VoteReply(messages.Message, frozen=True, tag=2):
    """The response to RequestVote. `term` is the voter's current term."""

    granted: bool


class RequestPreVote(messages.Message, frozen=True, tag=3):
    """A pre-vote request for `term`, the sender's term plus one. It changes no durable state."""

    last_index: Natural
    last_term: Natural
    starts: TermStarts = ()
    """As in `RequestVote`."""


class PreVoteReply(messages.Message, frozen=True, tag=4):
    """The response to RequestPreVote. `term` is the responder's current term."""

    asked: Natural
    """The term of the pre-vote request."""
    granted: bool


class Append(messages.Append, frozen=True, tag=5):
    """Raft's AppendEntries request."""


class AppendReply(messages.AppendReply, frozen=True, tag=6):
    """The response to AppendEntries."""


class Heartbeat(messages.Heartbeat, frozen=True, tag=7):
    """A heartbeat from the leader of `term`."""

    quiet: bool = False
    """Whether the follower should quiesce, provided that its log ends at `commit` and is committed."""


class HeartbeatReply(messages.HeartbeatReply, frozen=True, tag=8):
    """A follower's acknowledgement of a heartbeat round."""

    quiet: bool = False
    """Whether the follower has quiesced and expects no more heartbeats."""


class InstallSnapshot(messages.InstallSnapshot, frozen=True, tag=9):
    """One chunk of a snapshot, from the leader of `term`."""

    starts: TermStarts = ()
    """Where the latest terms begin in the leader's log."""


class SnapshotReply(messages.SnapshotReply, frozen=True, tag=10):
    """The response to InstallSnapshot."""


class ReadIndex(messages.ReadIndex, frozen=True, tag=11):
    """A follower's request for a read index (thesis 6.4)."""


class ReadIndexReply(messages.ReadIndexReply, frozen=True, tag=12):
    """The leader's response to ReadIndex."""


class TimeoutNow(messages.Message, frozen=True, tag=13):
    """The leader's instruction to campaign immediately, for a leadership transfer (thesis 3.10)."""


Message = (
    RequestVote
    | VoteReply
    | RequestPreVote
    | PreVoteReply
    | Append
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | InstallSnapshot
    | SnapshotReply
    | ReadIndex
    | ReadIndexReply
    | TimeoutNow
)

RESPONSES = (VoteReply, PreVoteReply, AppendReply, HeartbeatReply, SnapshotReply, ReadIndexReply)
"""The message types that are only sent in response to a request."""

CODEC = Codec(encode=msgspec.msgpack.Encoder().encode, decode=msgspec.msgpack.Decoder(Message).decode)
"""The MessagePack codec of Raft messages. `decode` raises `msgspec.DecodeError` on invalid input."""

__all__ = ["CODEC", "RESPONSES", "Entry", "Message"]
