"""Stores and replays one shard's replies to an exactly-once (`CLIENT ONCE ... EXEC`) transaction.

After a shard split or merge, or the creation of a keyspace, a retry may be divided among the shards
differently from the first attempt. So the digest covers the whole transaction, and each reply is stored with
the position of its command in it. This is used from cluster format 8 on.

From format 14 on, the transactions of a client share one session if its ID asks for that. It is not that of
the client's single commands, which may use the same sequence numbers. Any other transaction has a row of its
own. So has each in an external backend, whose rows are not limited.

A retry is looked up in both places in every format, because nodes learn of an upgrade at different times.
"""

from collections.abc import Sequence

import msgspec

from comity.store.compat.replies import translate_nulls
from comity.store.errors import CommandError
from comity.store.sessions.client_sessions import ANSWER_DROPPED, StoredReply
from comity.store.sessions.receipts import ANY_SCOPE, SEQUENCE_REUSED, TRANSACTION_MARK, Receipt
from comity.store.state.context import CommandContext

WHOLE = -1
"""The position of the reply to EXEC itself."""
SESSION_SUFFIX = b"\0EXEC"
"""Follows a client's ID in the name of the session of its transactions."""


class OncePart(msgspec.Struct, frozen=True, array_like=True):
    """Identifies one shard's part of an exactly-once transaction: the digest of the whole transaction, and
    the positions (`places`) of this shard's commands in it.
    """

    digest: bytes
    places: list[int]
    scope: int = ANY_SCOPE
    """The scope of the transaction's first key. `ANY_SCOPE` means that it gets a row of its own."""


_encode = msgspec.msgpack.Encoder().encode
decode_part = msgspec.msgpack.Decoder(OncePart).decode
_decode_replies = msgspec.msgpack.Decoder(list[bytes]).decode


def encode_part(part: OncePart) -> bytes:
    """Encode the last argument of `COMITY.ONCE` and of `COMITY.KEEP`."""
    return _encode((part.digest, part.places) if part.scope == ANY_SCOPE else part)


def transaction_name(client: bytes, sequence: bytes) -> bytes:
    """Return the name that a request ID gives a transaction."""
    return client + b"\0" + sequence


def _session_and_sequence(name: bytes) -> tuple[bytes, int]:
    client, _, sequence = name.rpartition(b"\0")
    return client + SESSION_SUFFIX, int(sequence) if sequence.isdigit() else 0


def earlier_replies(ctx: CommandContext, name: bytes, part: OncePart) -> list[bytes] | bytes | None:
    """Return None if a transaction is new. Otherwise return the stored replies to this shard's commands, or
    else the reply to EXEC itself.

    Raise `CommandError` if it must not be executed and its replies are not known.
    """
    clients, (session, sequence) = ctx.clients, _session_and_sequence(name)
    digest, has_own_row = part.digest + TRANSACTION_MARK, part.scope == ANY_SCOPE
    matching = [receipt for receipt in clients.receipts(name) or () if receipt.digest == part.digest]
    if (receipts := clients.receipts(session)) is not None:
        if has_own_row:
            matching += [each for each in receipts if (each.sequence, each.digest) == (sequence, digest)]
        elif receipt := receipts.find(sequence, part.scope, digest):
            matching.append(receipt)
    if matching:
        return _replies_in(ctx, matching, part.places)
    if (has_own_row or clients.knows(name, ctx.now_ms)) and (
        kept := _check_own_row(ctx, name, part)
    ) is not None:
        return kept
    if not has_own_row or clients.knows(session, ctx.now_ms):
        clients.find_request(session, sequence, part.scope, digest, ctx.now_ms)  # Raises unless it is new.
    return None


def _replies_in(ctx: CommandContext, receipts: list[Receipt], places: list[int]) -> list[bytes] | bytes:
    known = {
        place: _translate_reply(ctx, reply, receipt.protocol)
        for receipt in receipts
        for place, reply in receipt.replies_by_position().items()
    }
    if all(place in known for place in places):
        return [known[place] for place in places]
    if WHOLE in known:
        return known[WHOLE]
    raise CommandError(ANSWER_DROPPED)


def _check_own_row(ctx: CommandContext, name: bytes, part: OncePart) -> list[bytes] | None:
    """Like `earlier_replies`, for the row of a single transaction that has no matching receipt."""
    if (receipts := ctx.clients.receipts(name)) is not None and receipts.own_receipts:
        raise CommandError(SEQUENCE_REUSED)
    kept = ctx.clients.find_request(name, 1, ANY_SCOPE, part.digest, ctx.now_ms)
    if kept is None:
        return None
    # The record is older than format 8. It has no positions, so it fits only a part of the same size.
    if len(replies := _replies_without_positions(ctx, kept)) != len(part.places):
        raise CommandError(ANSWER_DROPPED)
    return replies


def replies_without_digest(ctx: CommandContext, name: bytes) -> list[bytes] | None:
    """Like `earlier_replies`, for a transaction that was routed before format 8."""
    if (kept := ctx.clients.find(name, 1, ctx.now_ms)) is not None:
        return _replies_without_positions(ctx, kept)
    ctx.clients.find(_session_and_sequence(name)[0], 1, ctx.now_ms)  # Raises if there is such a session.
    return None


def _replies_without_positions(ctx: CommandContext, kept: StoredReply) -> list[bytes]:
    protocol, replies = kept
    return [_translate_reply(ctx, reply, protocol) for reply in _decode_replies(replies or b"")]


def record_replies(
    ctx: CommandContext, name: bytes, protocol: int, replies: Sequence[bytes], part: OncePart
) -> None:
    """Store the replies to this shard's commands in a committed transaction, so that a retry can
    replay them.
    """
    placed = _encode(dict(zip(part.places, replies, strict=True)))
    if part.scope == ANY_SCOPE or not ctx.clients.evicts_clients:
        # Parts get different sequences so that a merged group keeps them all. One that only watches gets 1.
        receipt = Receipt(2 + min(part.places, default=-1), ANY_SCOPE, part.digest, protocol, placed)
    else:
        name, sequence = _session_and_sequence(name)
        # A reply that is too large would displace all others before it is dropped itself.
        kept = placed if len(placed) <= ctx.clients.limits.client_answer_bytes else None
        receipt = Receipt(sequence, part.scope, part.digest + TRANSACTION_MARK, protocol, kept)
    ctx.clients.record(name, receipt, ctx.now_ms)


def _translate_reply(ctx: CommandContext, reply: bytes, protocol: int) -> bytes:
    return reply if protocol == ctx.protocol else translate_nulls(reply, ctx.protocol)
