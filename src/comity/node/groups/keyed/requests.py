"""The state of client requests in a leaderless group: a batch, its per-key operations, and merged replies."""

from collections import deque

import msgspec

from comity.formats import resp
from comity.node.clients.request import ClientRequest
from comity.node.runtime.disk_reads import Fetch
from comity.node.runtime.errors import PARTLY_EXECUTED
from comity.node.runtime.spans import ActiveSpan
from comity.store.state.probe_keys import is_probe_key


class KeyedRequest(msgspec.Struct, eq=False):
    """An unanswered batch of commands from one connection."""

    number: int
    """The request ID, which is its key in the replica's `pending_requests`."""
    client_request: ClientRequest
    quorums: tuple[int, int]
    """The connection's read and write quorum sizes, or 0 for the keyspace's default."""
    replies: list[bytes]
    missing_replies: int
    begun: bool = False
    """Whether the batch has started, and so counts towards `NodeContext.keyed_output_bytes`."""
    large_reply_bytes: int = 0
    """The size of the large replies that wait for the rest of the batch."""
    in_order: bool = False
    """Whether each operation waits for the previous one, even if their keys differ."""
    level: str = ""
    """The consistency level of the remaining operations, if it is not that of the request."""
    lanes: dict[bytes, Lane] = {}
    """The lane of each key with an operation in flight. With `in_order` there is one lane, under b""."""
    in_flight: dict[int, KeyedSubRequest] = {}
    """The operations in flight, by request ID."""
    fetch: Fetch | None = None
    """Holds the records that were fetched for the batch from a slow disk."""
    overdue_ns: int = 0
    """How long it had waited for its outcome when its deadline was last renewed."""
    postponed: int = 0
    """How many of the last commands return to the sender's queue, because the replies are too large."""


class KeyedSubRequest(msgspec.Struct, eq=False):
    """One operation on one key: a single-key command, or one key of a multi-key command."""

    batch: KeyedRequest
    command_position: int
    """The position of the command in its batch."""
    key: bytes
    args: list[bytes]
    writes: bool
    merger: ReplyMerger | None = None
    """For a multi-key command, the collector of its per-key replies."""
    key_position: int = 0
    """For a multi-key command, the position of this key among its keys."""
    trace: ActiveSpan | None = None

    def may_create_key(self) -> bool:
        """Return whether it may create a client's key. A flush sends only DEL."""
        return self.writes and self.args[0] != b"DEL" and not is_probe_key(self.key)


class Lane(msgspec.Struct, eq=False):
    """Operations of one request that must take effect in order."""

    last_started: KeyedSubRequest
    waiting: deque[KeyedSubRequest]
    running: int = 0


class ReplyMerger(msgspec.Struct, eq=False):
    """Collects the per-key replies of a multi-key command."""

    command_name: str
    writes: bool
    replies: list[bytes]
    missing_replies: int

    def reply(self) -> bytes:
        """Merge the per-key replies into the reply to the command."""
        if error := error_of(self.replies, self.writes):
            return error
        if self.command_name == "mget":
            return resp.array(self.replies)
        if self.command_name == "mset":
            return resp.OK
        return resp.integer(sum(int(answer[1:-2]) for answer in self.replies))


def error_of(answers: list[bytes], writes: bool) -> bytes | None:
    """Return the error reply for a command if any of its parts failed, else None. If the command `writes` and
    some parts succeeded, the error is `PARTLY_EXECUTED`.
    """
    errors = [answer for answer in answers if answer[:1] == b"-"]
    if not errors:
        return None
    # An error that says "nothing was done" must be true of every part.
    kept = not writes or len(errors) == len(answers)
    whole = kept and not any(answer.startswith(b"-INDETERMINATE") for answer in errors)
    return errors[0] if whole or len(set(answers)) == 1 else PARTLY_EXECUTED
