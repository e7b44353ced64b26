"""The messages of primary-backup replication and their codec.

Every message starts with a term (see `terms`), whose epoch is the fencing token. The shared base classes are
in `comity.replica.logged.messages`.
"""

import msgspec

from comity.replica import Codec
from comity.replica.logged import Natural, messages


class Append(messages.Append, frozen=True, tag=1):
    """Entries of the primary's log."""


class AppendReply(messages.AppendReply, frozen=True, tag=2):
    """A backup's response to Append."""

    diverged: bool = False
    """Whether the backup has applied entries that the primary lacks, and so needs a snapshot."""


class Heartbeat(messages.Heartbeat, frozen=True, tag=3):
    """A heartbeat from the primary."""


class HeartbeatReply(messages.HeartbeatReply, frozen=True, tag=4):
    """A backup's confirmation that it has adopted no later view."""


class Present(messages.Message, frozen=True, tag=5):
    """A backup's report of where its log ends, sent after it adopts a view or restarts."""

    last_index: Natural
    last_term: Natural


class Fenced(messages.Message, frozen=True, tag=6):
    """The response to a message from an old epoch. `term` belongs to the responder's current epoch."""


class InstallSnapshot(messages.InstallSnapshot, frozen=True, tag=7):
    """One chunk of a snapshot of the primary's state machine."""


class SnapshotReply(messages.SnapshotReply, frozen=True, tag=8):
    """The response to InstallSnapshot."""


class ReadIndex(messages.ReadIndex, frozen=True, tag=9):
    """A backup's request for a read index."""


class ReadIndexReply(messages.ReadIndexReply, frozen=True, tag=10):
    """The primary's response to ReadIndex."""


class Inquiry(messages.Message, frozen=True, tag=11):
    """A request from a restarted replica, before it acts as primary."""


class InquiryReply(messages.Message, frozen=True, tag=12):
    """The response to Inquiry. `term` is the latest that the responder knows."""

    commit: Natural


Message = (
    Append
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | Present
    | Fenced
    | InstallSnapshot
    | SnapshotReply
    | ReadIndex
    | ReadIndexReply
    | Inquiry
    | InquiryReply
)

CODEC = Codec(encode=msgspec.msgpack.Encoder().encode, decode=msgspec.msgpack.Decoder(Message).decode)
"""The MessagePack codec of these messages. `decode` raises `msgspec.DecodeError` on invalid input."""
