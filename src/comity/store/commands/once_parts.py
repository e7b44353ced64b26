"""Stores and replays one group's replies to its part of a `CLIENT ONCE ... EXEC` transaction, from format 8
on.

After a split, a merge or a new keyspace, a retry may be divided among the groups differently from the first
attempt. So the digest covers the whole transaction, and each reply is stored with the position of its command
in it.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from comity.store.client_sessions import ANSWER_DROPPED
from comity.store.context import CommandContext
from comity.store.errors import CommandError
from comity.store.receipts import ANY_SCOPE, SEQUENCE_REUSED, Receipt
from comity.store.replies import translated


class OncePart(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a part: the digest of the transaction, and the positions of the part's commands in it."""

    digest: bytes
    places: list[int]


_encode = msgspec.msgpack.Encoder().encode
_decode_part = msgspec.msgpack.Decoder(OncePart).decode
_decode_replies = msgspec.msgpack.Decoder(list[bytes]).decode
_decode_replies_by_position = msgspec.msgpack.Decoder(dict[int, bytes]).decode


def encode_part(digest: bytes, places: Sequence[int]) -> bytes:
    """Encode the last argument of `COMITY.ONCE` and of `COMITY.KEEP`."""
    return _encode(OncePart(digest, list(places)))


def earlier_replies(ctx: CommandContext, name: bytes, encoded_part: bytes) -> list[bytes] | None:
    """Return the stored replies to a part if its transaction was executed before, or None if it is new.

    Raise `CommandError` if it must not be executed and its replies are not known.
    """
    part, receipts = _decode_part(encoded_part), ctx.clients.receipts(name)
    matching = [receipt for receipt in receipts or () if receipt.digest == part.digest]
    if not matching:
        if receipts is not None and receipts.own:
            raise CommandError(SEQUENCE_REUSED)
        kept = ctx.clients.find_request(name, 1, ANY_SCOPE, part.digest, ctx.now_ms)
        if kept is None:
            return None
        # The record is older than format 8. It has no positions, so it fits only a part of the same size.
        replies = _decode_replies(kept[1] or b"")
        if len(replies) != len(part.places):
            raise CommandError(ANSWER_DROPPED)
        return [_in_protocol(ctx, reply, kept[0]) for reply in replies]
    known = {
        place: _in_protocol(ctx, reply, receipt.protocol)
        for receipt in matching
        if receipt.reply is not None
        for place, reply in _decode_replies_by_position(receipt.reply).items()
    }
    if not all(place in known for place in part.places):
        raise CommandError(ANSWER_DROPPED)
    return [known[place] for place in part.places]


def record_replies(
    ctx: CommandContext, name: bytes, protocol: int, replies: bytes, encoded_part: bytes
) -> None:
    """Record the encoded replies to a part of a transaction that has committed."""
    part = _decode_part(encoded_part)
    placed = dict(zip(part.places, _decode_replies(replies), strict=True))
    # Parts get different sequences so that a merged group keeps them all. A part that only watches gets 1.
    sequence = 2 + min(part.places, default=-1)
    ctx.clients.record(name, Receipt(sequence, ANY_SCOPE, part.digest, protocol, _encode(placed)), ctx.now_ms)


def _in_protocol(ctx: CommandContext, reply: bytes, protocol: int) -> bytes:
    return reply if protocol == ctx.protocol else translated(reply, ctx.protocol)
