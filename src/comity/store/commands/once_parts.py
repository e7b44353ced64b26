"""Stores and replays one shard's replies to its part of an exactly-once (`CLIENT ONCE ... EXEC`) transaction.

After a shard split or merge, or the creation of a keyspace, a retry may be divided among the shards
differently from the first attempt. So the digest covers the whole transaction, and each reply is stored with
the position of its command in it. This is used from cluster format 8 on.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from comity.store.compat.replies import translate_nulls
from comity.store.errors import CommandError
from comity.store.sessions.client_sessions import ANSWER_DROPPED
from comity.store.sessions.receipts import ANY_SCOPE, SEQUENCE_REUSED, Receipt
from comity.store.state.context import CommandContext


class OncePart(msgspec.Struct, frozen=True, array_like=True):
    """Identifies one shard's part of an exactly-once transaction: the digest of the whole transaction, and
    the positions (`places`) of this shard's commands in it.
    """

    digest: bytes
    places: list[int]


_encode = msgspec.msgpack.Encoder().encode
_decode_part = msgspec.msgpack.Decoder(OncePart).decode
_decode_replies = msgspec.msgpack.Decoder(list[bytes]).decode
_decode_replies_by_position = msgspec.msgpack.Decoder(dict[int, bytes]).decode


def encode_part(digest: bytes, places: Sequence[int]) -> bytes:
    """Encode a `OncePart`, as the last argument of `COMITY.ONCE` and of `COMITY.KEEP`."""
    return _encode(OncePart(digest, list(places)))


def earlier_replies(ctx: CommandContext, name: bytes, encoded_part: bytes) -> list[bytes] | None:
    """Return the stored replies to this shard's commands if their transaction was executed before, or None if
    it is new.

    Raise `CommandError` if it must not be executed and its replies are not known.
    """
    part, receipts = _decode_part(encoded_part), ctx.clients.receipts(name)
    matching = [receipt for receipt in receipts or () if receipt.digest == part.digest]
    if not matching:
        if receipts is not None and receipts.own_receipts:
            raise CommandError(SEQUENCE_REUSED)
        kept = ctx.clients.find_request(name, 1, ANY_SCOPE, part.digest, ctx.now_ms)
        if kept is None:
            return None
        # The record is older than format 8. It has no positions, so it fits only a part of the same size.
        replies = _decode_replies(kept[1] or b"")
        if len(replies) != len(part.places):
            raise CommandError(ANSWER_DROPPED)
        return [_translate_reply(ctx, reply, kept[0]) for reply in replies]
    known = {
        place: _translate_reply(ctx, reply, receipt.protocol)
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
    """Store the replies to this shard's commands in a committed transaction, so that a retry can
    replay them.
    """
    part = _decode_part(encoded_part)
    placed = dict(zip(part.places, _decode_replies(replies), strict=True))
    # Parts get different sequences so that a merged group keeps them all. A part that only watches gets 1.
    sequence = 2 + min(part.places, default=-1)
    ctx.clients.record(name, Receipt(sequence, ANY_SCOPE, part.digest, protocol, _encode(placed)), ctx.now_ms)


def _translate_reply(ctx: CommandContext, reply: bytes, protocol: int) -> bytes:
    return reply if protocol == ctx.protocol else translate_nulls(reply, ctx.protocol)
