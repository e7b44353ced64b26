"""The timeouts of blocking commands such as BLPOP.

In the log and in transactions these never block: they pop what is available or reply null. The client's
node does the waiting and retries them (`comity.node.dispatch.blocking.clients`).
"""

import re
from functools import lru_cache

from comity.store.command import Apply
from comity.store.compat.arguments import INTEGER_MAX, integer
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_CORRECTED_PARSING
from comity.store.state.context import CommandContext
from comity.store.types.elements import parse_double

INVALID_TIMEOUT = b"ERR timeout is not a float or out of range"
_HEXADECIMAL = re.compile(rb"[+-]?0x[0-9a-f]{1,64}", re.IGNORECASE)
NEGATIVE_TIMEOUT = b"ERR timeout is negative"


@lru_cache(maxsize=16)
def parse_timeout_seconds(text: bytes, cluster_format: int) -> float:
    """Parse the timeout argument of a command such as BLPOP."""
    is_hexadecimal = cluster_format >= WITH_CORRECTED_PARSING and _HEXADECIMAL.fullmatch(text)
    seconds = float(int(text, 16)) if is_hexadecimal else parse_double(text, INVALID_TIMEOUT)
    if seconds < 0:
        raise CommandError(NEGATIVE_TIMEOUT)
    if seconds * 1000 > INTEGER_MAX:
        raise CommandError(b"ERR timeout is out of range")
    return seconds


def parse_timeout_ms(text: bytes) -> int:
    """Parse the millisecond timeout of a BLOCK option."""
    try:
        found = integer(text)
    except CommandError:
        raise CommandError(b"ERR timeout is not an integer or out of range") from None
    if found < 0:
        raise CommandError(NEGATIVE_TIMEOUT)
    return found


def blocking(apply: Apply, timeout_at: int) -> Apply:
    """Return the handler of a blocking variant, whose arguments are those of `apply` and a timeout."""

    def checked(ctx: CommandContext, args: list[bytes]) -> bytes:
        rest = list(args)
        parse_timeout_seconds(rest.pop(timeout_at), ctx.format)
        return apply(ctx, rest)

    return checked
