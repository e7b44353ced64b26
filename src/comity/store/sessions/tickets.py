"""Tickets, with which a node finds out what has become of the writes that it proxied to a lost replica.

A ticket names one attempt of a request: a channel, which has one request at a time, and a sequence number.
The log records the attempt's replies under it. COMITY.SETTLE returns them and fences the ticket, so that no
further command of the attempt is executed. The sender may then send the other commands anywhere.

A channel is stored as a client session with one receipt, so snapshots and migrations carry it along.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec

from comity.store.sessions.client_sessions import SessionTable
from comity.store.sessions.receipts import ANY_SCOPE, DIGEST_BYTES, Receipt

FENCED = b"-TRYAGAIN the sender has withdrawn this request: nothing was done\r\n"
"""The reply to a logged command whose ticket is fenced. No client sees it."""
UNKNOWN_REPLY = b""
"""Stands for a reply that was not kept."""
MAX_RECORDED_BYTES = 1 << 20
"""The most bytes of replies that are kept for a ticket. While the session table is over half full, the limit
is that of any session. Part of cluster format 11.
"""
MIN_KEPT_MINUTES = 5
"""After this time nobody waits for a ticket's replies, so they make room for others. Part of format 11."""
_TICKET_PROTOCOL = 0
"""The `Receipt.protocol` that tells a ticket from a client's request."""
_MINUTE_MS = 60_000
_PROGRESS_BYTES = 3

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
    # A migration may have copied several states of the channel.
    newest = max(table.receipts(channel) or (), key=lambda each: (each.sequence, each.digest), default=None)
    if newest is None or newest.sequence < sequence:
        return Attempt()
    if newest.sequence > sequence or newest.reply is None:
        return None
    try:
        return Attempt(_decode(newest.reply), is_fenced=bool(newest.digest[_PROGRESS_BYTES - 1] & 1))
    except msgspec.DecodeError:  # A client has used the channel's name with CLIENT ONCE.
        return None


def find_attempt(table: SessionTable, channel: bytes, sequence: int, now_ms: int) -> Attempt | None:
    """Like `recorded_attempt`, but also None if the channel was evicted. Only a log entry may call this."""
    receipts = table.receipts(channel)
    if not (receipts and receipts.own_receipts) and table.expired.contains(channel, now_ms):
        return None
    return recorded_attempt(table, channel, sequence)


def store_attempt(table: SessionTable, channel: bytes, sequence: int, attempt: Attempt, now_ms: int) -> None:
    """Make a ticket the current one of its channel, which fences the earlier ones."""
    minute, replies = now_ms // _MINUTE_MS, attempt.replies
    if sum(map(len, replies)) > (max_bytes := table.limits.client_answer_bytes):
        if not _has_room(table, channel):
            table.drop_replies_if(partial(_is_ticket_before, minute - MIN_KEPT_MINUTES))
        replies = within(replies, MAX_RECORDED_BYTES if _has_room(table, channel) else max_bytes)
    # In place of a digest, the receipt has a number that grows with each change, and then the time.
    progress = (2 * len(replies) + attempt.is_fenced).to_bytes(_PROGRESS_BYTES, "big")
    stamp = minute.to_bytes(DIGEST_BYTES - _PROGRESS_BYTES, "big")
    receipt = Receipt(sequence, ANY_SCOPE, progress + stamp, _TICKET_PROTOCOL, _encode(replies))
    table.replace_receipts(channel, receipt, now_ms)


def _has_room(table: SessionTable, channel: bytes) -> bool:
    """Return whether the table would be at most half full if a channel had `MAX_RECORDED_BYTES`."""
    replaced = table.receipts(channel)
    other_bytes = table.reply_bytes - (0 if replaced is None else replaced.reply_bytes)
    return 2 * (other_bytes + MAX_RECORDED_BYTES) <= table.limits.clients_answer_bytes


def _is_ticket_before(minute: int, receipt: Receipt) -> bool:
    stored_minute = int.from_bytes(receipt.digest[_PROGRESS_BYTES:], "big")
    return receipt.protocol == _TICKET_PROTOCOL and stored_minute < minute


def within(replies: list[bytes], max_bytes: int) -> list[bytes]:
    """Return `replies`, with `UNKNOWN_REPLY` for those that do not fit into `max_bytes`."""
    if sum(map(len, replies)) <= max_bytes:
        return replies
    kept = []
    for reply in replies:
        kept.append(reply if len(reply) <= max_bytes else UNKNOWN_REPLY)
        max_bytes -= len(kept[-1])
    return kept
