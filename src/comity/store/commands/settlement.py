"""COMITY.SETTLE, which ends an attempt of a proxied request; see `sessions.tickets`."""

import msgspec

from comity.formats.resp import OK
from comity.store.command import command
from comity.store.compat.arguments import integer
from comity.store.compat.replies import bulk
from comity.store.old_formats import WITH_TICKETS
from comity.store.sessions.tickets import find_attempt, release_ticket, store_attempt
from comity.store.state.context import CommandContext

SETTLE = b"COMITY.SETTLE"
RELEASE = b"RELEASE"

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[bytes] | None).decode


def settle(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.SETTLE channel sequence [RELEASE]: fence a ticket, and return or drop its replies. It may be
    repeated.
    """
    channel, sequence = args[1], integer(args[2])
    if args[3:] == [RELEASE]:
        release_ticket(ctx.clients, channel, sequence, ctx.now_ms)
        return OK
    attempt = find_attempt(ctx.clients, channel, sequence, ctx.now_ms)
    if attempt is not None and not attempt.is_fenced:
        attempt.is_fenced = True
        store_attempt(ctx.clients, channel, sequence, attempt, ctx.now_ms)
    return bulk(_encode(attempt and attempt.replies))


def settled_replies(reply: bytes) -> list[bytes] | None:
    """Return the replies in the command's result, or None if the group has forgotten the ticket."""
    replies: list[bytes] | None = _decode(reply.partition(b"\r\n")[2][:-2])
    return replies


# fmt: off
COMMANDS = (
    command(
        "COMITY.SETTLE channel sequence [RELEASE]", -3, "write internal", settle, "comity", "7.0.0",
        "End an attempt of a proxied request, and return its replies", min_format=WITH_TICKETS,
    ),
)
# fmt: on
