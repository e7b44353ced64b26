"""Tickets, with which a node finds out what has become of the writes that it proxied to a lost replica.

A ticket names one attempt of a request: a channel, which has one request at a time, and a sequence number.
The log records the attempt's replies under it. COMITY.SETTLE returns them and fences the ticket, so that no
further command of the attempt is executed. The sender may then send the other commands anywhere.

A channel is stored as a client session with one receipt, so snapshots and migrations carry it along.

Replies stay until the channel's next ticket. Once those of one proxy fill its room, its further tickets are
fenced before they execute anything more. It then releases the tickets that it has finished, and tries again.
"""

from collections.abc import Sequence

import msgspec

from comity.store.limits import ReplicatedLimits
from comity.store.sessions.channels import (
    PROGRESS_BYTES,
    TICKET_PROTOCOL,
    may_be_awaited,
    newest_ticket,
    stamp_of,
)
from comity.store.sessions.client_sessions import SessionTable
from comity.store.sessions.receipts import ANY_SCOPE, DIGEST_BYTES, Receipt

FENCED = b"-TRYAGAIN the sender has withdrawn this request: nothing was done\r\n"
"""The reply to a logged command whose ticket is fenced. No client sees it."""
UNKNOWN_REPLY = b""
"""Stands for a reply that was not kept."""
NO_ROOM = b"-TRYAGAIN the sender must release its finished tickets: nothing was done\r\n"
"""A replica's last reply to a request whose ticket was refused for lack of room. No client sees it."""
_FRAMING_BYTES = 64 << 10
MAX_SHARED_REPLY_BYTES = _FRAMING_BYTES // 2
"""The ticket of several clients is fenced once its replies exceed this, so that each command that runs has
room for the largest value. Part of cluster format 11.
"""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[bytes]).decode


class Attempt(msgspec.Struct):
    """What a group knows about a ticket."""

    replies: list[bytes] = []
    """The replies to the request's commands, up to the last that was logged."""
    is_fenced: bool = False

    def add(self, position: int, replies: Sequence[bytes]) -> None:
        """Add the replies from `position` on, apart from those that are known."""
        self.replies += [UNKNOWN_REPLY] * (position - len(self.replies))
        self.replies += replies[len(self.replies) - position :]


def recorded_attempt(table: SessionTable, channel: bytes, sequence: int) -> Attempt | None:
    """Return what is recorded for a ticket, or None if its channel has moved on. This changes nothing."""
    newest = newest_ticket(table.receipts(channel) or ())
    if newest is None or newest.sequence < sequence:
        return Attempt()
    if newest.sequence > sequence or newest.reply is None:
        return None
    try:
        return Attempt(_decode(newest.reply), is_fenced=bool(newest.digest[PROGRESS_BYTES - 1] & 1))
    except msgspec.DecodeError:  # A client has used the channel's name with CLIENT ONCE.
        return None


def known_attempt(table: SessionTable, channel: bytes, sequence: int) -> Attempt | None:
    """Like `recorded_attempt`, but also None if the channel was evicted."""
    receipts = table.receipts(channel)
    if not (receipts and receipts.own_receipts) and table.expired.has_tombstone(channel):
        return None
    return recorded_attempt(table, channel, sequence)


def find_attempt(table: SessionTable, channel: bytes, sequence: int, now_ms: int) -> Attempt | None:
    """Expire old tombstones, and return the `known_attempt`. Only a log entry may call this."""
    table.expired.expire(now_ms)
    return known_attempt(table, channel, sequence)


def store_attempt(table: SessionTable, channel: bytes, sequence: int, attempt: Attempt, now_ms: int) -> None:
    """Make a ticket the current one of its channel, which fences the earlier ones."""
    # In place of a digest, the receipt has a number that grows with each change, and then the time.
    progress = (2 * len(attempt.replies) + attempt.is_fenced).to_bytes(PROGRESS_BYTES, "big")
    receipt = Receipt(
        sequence, ANY_SCOPE, progress + stamp_of(now_ms), TICKET_PROTOCOL, _encode(attempt.replies)
    )
    table.replace_receipts(channel, receipt, now_ms)
    if table.channels.large:
        _drop_abandoned_replies(table, now_ms)


def release_ticket(table: SessionTable, channel: bytes, sequence: int, now_ms: int) -> None:
    """Fence a ticket and drop its replies, unless its channel has moved on."""
    if find_attempt(table, channel, sequence, now_ms) is not None:
        last_state = Receipt(sequence, ANY_SCOPE, b"\xff" * DIGEST_BYTES, TICKET_PROTOCOL, None)
        table.replace_receipts(channel, last_state, now_ms)


def has_room(table: SessionTable, channel: bytes) -> bool:
    """Return whether a channel may record more. Each proxy has its own room, so that one that has crashed
    blocks no other.
    """
    return table.channels.bytes_beside(channel) < table.limits.clients_answer_bytes


def _drop_abandoned_replies(table: SessionTable, now_ms: int) -> None:
    channels = table.channels
    while channels.large and channels.reply_bytes >= table.limits.clients_answer_bytes:
        channel = next(iter(channels.large))
        if may_be_awaited(table.receipts(channel) or (), now_ms):
            return
        table.drop_replies(channel)


def max_recorded_bytes(limits: ReplicatedLimits) -> int:
    """Return the most bytes of replies that a ticket keeps, which is enough for the largest value."""
    return limits.answer_bytes + _FRAMING_BYTES


def within(replies: list[bytes], max_bytes: int) -> list[bytes]:
    """Return `replies`, with `UNKNOWN_REPLY` for those that do not fit into `max_bytes`."""
    if sum(map(len, replies)) <= max_bytes:
        return replies
    kept = []
    for reply in replies:
        kept.append(reply if len(reply) <= max_bytes else UNKNOWN_REPLY)
        max_bytes -= len(kept[-1])
    return kept
