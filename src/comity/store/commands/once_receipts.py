"""CLIENT ONCE for a cross-shard request whose reply its coordinator has computed. Since cluster format 11.

A retry runs on other values, and so may involve other groups. The whole reply is therefore kept by one group,
the owner of the first key. It votes against a retry, and returns the first reply with that vote. The record
is the one that a single group would keep, so a retry is recognized after a split or a merge too.
"""

import re
from itertools import takewhile
from typing import NamedTuple

import msgspec

from comity.formats.resp import OK, array
from comity.formats.versions import FIRST
from comity.store.command import command
from comity.store.commands.migration import MALFORMED
from comity.store.commands.once_parts import (
    WHOLE,
    OncePart,
    earlier_replies,
    record_replies,
    transaction_name,
)
from comity.store.compat.arguments import integer
from comity.store.compat.replies import translate_nulls
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_JOINED_REPLIES
from comity.store.sessions.receipts import ANY_SCOPE, Receipt
from comity.store.state.context import CommandContext

RECEIPT = b"COMITY.RECEIPT"
_ARRAY_HEADER = re.compile(rb"\*([1-9]\d{0,6})\r\n")


class RequestId(NamedTuple):
    """Identifies a request. For EXEC, `client` includes the sequence number, and `sequence` is 0."""

    client: bytes
    digest: bytes
    sequence: int = 0
    scope: int = ANY_SCOPE


_encode = msgspec.msgpack.Encoder().encode
_decode_id = msgspec.msgpack.Decoder(RequestId).decode


def encode_receipt(request: RequestId, protocol: int, reply: bytes) -> list[bytes]:
    """Return the COMITY.RECEIPT command, which must follow the commands of its transaction."""
    return [RECEIPT, _encode(request), b"%d" % protocol, reply]


def decode_request_id(encoded: bytes) -> RequestId:
    """Decode an argument of COMITY.RECEIPT or EXEC. Raise `CommandError` if it is malformed."""
    try:
        return _decode_id(encoded)
    except msgspec.MsgspecError:
        raise CommandError(MALFORMED) from None


def is_any_undecided(ctx: CommandContext, receipts: list[list[bytes]]) -> bool:
    """Return whether another attempt of any receipt's request is prepared in this group."""
    prepared = [
        each
        for vote in ctx.txns.votes.values()
        for each in takewhile(lambda args: args[0] == RECEIPT, reversed(vote.effects))
    ]
    return bool(prepared) and not set(map(_identity, receipts)).isdisjoint(map(_identity, prepared))


def request_name(receipt: list[bytes]) -> bytes:
    """Return the client and the sequence number of a receipt's request, in the form that EXEC has."""
    client, _, sequence, _ = decode_request_id(receipt[1])
    return transaction_name(client, b"%d" % sequence) if sequence else client


def _identity(receipt: list[bytes]) -> RequestId:
    """Return what all attempts share. Those of a transaction have a scope only from format 14 on."""
    return decode_request_id(receipt[1])._replace(scope=ANY_SCOPE)


def earlier_reply(ctx: CommandContext, receipt: list[bytes]) -> bytes | None:
    """Return the reply to a receipt's request if it was executed before, or None if it is new. Raise
    `CommandError` if it must not be executed and its reply is not known.
    """
    client, digest, sequence, scope = decode_request_id(receipt[1])
    if not sequence:
        # If the first attempt ran in one group before a split, it may have stored each command's reply.
        header = _ARRAY_HEADER.match(receipt[-1]) if ctx.format >= WITH_JOINED_REPLIES else None
        places = list(range(int(header[1]))) if header else [WHOLE]
        replies = earlier_replies(ctx, client, OncePart(digest, places, scope))
        if not isinstance(replies, list):
            return replies
        return array(replies) if header else replies[0]
    protocol, reply = ctx.clients.find_request(client, sequence, scope, digest, ctx.now_ms) or (0, None)
    return reply if reply is None or protocol == ctx.protocol else translate_nulls(reply, ctx.protocol)


def store_receipt(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.RECEIPT request protocol reply: store the reply to a committed request."""
    (client, digest, sequence, scope), protocol = decode_request_id(args[1]), integer(args[2])
    if sequence:
        ctx.clients.record(client, Receipt(sequence, scope, digest, protocol, args[3]), ctx.now_ms)
    else:
        record_replies(ctx, client, protocol, args[3:], OncePart(digest, [WHOLE], scope))
    return OK


# fmt: off
COMMANDS = (
    command(
        "COMITY.RECEIPT request protocol reply", 4, "write internal", store_receipt, "transactions", "7.0.0",
        "Store the reply to an exactly-once request across shards", min_format=FIRST,
    ),
)
# fmt: on
