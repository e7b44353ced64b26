"""COMITY.FIRST, with which all attempts of a CLIENT ONCE request agree on what the first one has seen.

The numbers are stored like the reply to a request, and so are kept for as long.
"""

from collections.abc import Iterable

from comity.formats import resp
from comity.formats.reply_arrays import split_array
from comity.store.command import command
from comity.store.compat.arguments import integer
from comity.store.old_formats import WITH_SEARCH
from comity.store.sessions.receipts import ANY_SCOPE, Receipt, digest_of
from comity.store.state.context import CommandContext

FIRST_ATTEMPT = b"COMITY.FIRST"
_CLIENT_PREFIX = b"first:"


def remember_command(request: object, numbers: Iterable[int]) -> list[bytes]:
    """Return the command that stores numbers for a request, unless an earlier attempt has stored others."""
    return [FIRST_ATTEMPT, digest_of(request), *(b"%d" % number for number in sorted(numbers))]


def remembered(reply: bytes) -> set[int]:
    """Return the numbers in the command's reply."""
    return {int(item[1:]) for item in split_array(reply)}


def is_first_attempt(client: bytes, receipts: Iterable[Receipt]) -> bool:
    """Return whether a session holds this command's numbers, and so no client's reply."""
    return any(client == _CLIENT_PREFIX + each.digest for each in receipts)


def remember(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.FIRST digest [number ...]: return the numbers that were first given with this digest."""
    digest = args[1]
    client_id = _CLIENT_PREFIX + digest
    if (kept := ctx.clients.find_request(client_id, 1, ANY_SCOPE, digest, ctx.now_ms)) is not None:
        assert kept[1] is not None
        return kept[1]
    reply = resp.array([resp.integer(integer(word)) for word in args[2:]])
    ctx.clients.record(client_id, Receipt(1, ANY_SCOPE, digest, ctx.protocol, reply), ctx.now_ms)
    return reply


# fmt: off
COMMANDS = (
    command(
        "COMITY.FIRST digest [number ...]", -2, "write internal", remember, "comity", "7.0.0",
        "Return the numbers that the first attempt of a request has stored", min_format=WITH_SEARCH,
    ),
)
# fmt: on
