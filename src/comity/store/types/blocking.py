"""Blocking commands such as BLPOP, as the state machine executes them.

In the log and in transactions they never block: they pop what is available or reply null. The client's node
does the waiting and retries them (`comity.node.dispatch.blocking`).
"""

from __future__ import annotations

import re

from comity.formats.resp import array
from comity.formats.versions import SUPPORTED, WITH_CORRECTED_PARSING
from comity.store.command import Command, command
from comity.store.compat.arguments import INTEGER_MAX, integer
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext
from comity.store.types.elements import parse_double
from comity.store.types.lists import commands as lists
from comity.store.types.sorted_sets import changes
from comity.store.types.sorted_sets.order import score_reply, sorted_set
from comity.store.types.streams.read_options import option_value

INVALID_TIMEOUT = b"ERR timeout is not a float or out of range"
_HEXADECIMAL = re.compile(rb"[+-]?0x[0-9a-f]{1,64}", re.IGNORECASE)
NEGATIVE_TIMEOUT = b"ERR timeout is negative"


def _parse_timeout_seconds(text: bytes, cluster_format: int) -> float:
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


def timeout_ms(entry: Command, args: list[bytes]) -> float | None:
    """Return how long a command may block: 0 for no limit, or None if it does not block.

    Raise `CommandError` for an invalid timeout.
    """
    if "streams" not in entry.flags:
        at = entry.timeout_at
        return 1000 * _parse_timeout_seconds(args[at], SUPPORTED.newest) if at else None
    text = option_value(args, b"BLOCK")
    return None if text is None else parse_timeout_ms(text)


def _pop(ctx: CommandContext, args: list[bytes], left: bool) -> bytes:
    _parse_timeout_seconds(args[-1], ctx.format)
    for key in args[1:-1]:
        if lists.list_tree(ctx, key) is not None:
            return array([bulk(key), bulk(lists.pop(ctx, key, 1, left)[0])])
    return ctx.null_array


def blpop(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BLPOP: blocking variant of LPOP."""
    return _pop(ctx, args, left=True)


def brpop(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BRPOP: blocking variant of RPOP."""
    return _pop(ctx, args, left=False)


def blmove(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BLMOVE: blocking variant of LMOVE."""
    _parse_timeout_seconds(args[5], ctx.format)
    return lists.lmove(ctx, args[:5])


def brpoplpush(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BRPOPLPUSH: blocking variant of RPOPLPUSH."""
    _parse_timeout_seconds(args[3], ctx.format)
    return lists.rpoplpush(ctx, args[:3])


def blmpop(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BLMPOP: blocking variant of LMPOP."""
    _parse_timeout_seconds(args[1], ctx.format)
    return lists.lmpop(ctx, [args[0], *args[2:]])


def _pop_scored(ctx: CommandContext, args: list[bytes], lowest: bool) -> bytes:
    _parse_timeout_seconds(args[-1], ctx.format)
    for key in args[1:-1]:
        if sorted_set(ctx, key) is not None:
            ((member, score),) = changes.pop(ctx, key, 1, lowest)
            return array([bulk(key), bulk(member), score_reply(ctx, score)])
    return ctx.null_array


def bzpopmin(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BZPOPMIN: blocking variant of ZPOPMIN."""
    return _pop_scored(ctx, args, lowest=True)


def bzpopmax(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BZPOPMAX: blocking variant of ZPOPMAX."""
    return _pop_scored(ctx, args, lowest=False)


def bzmpop(ctx: CommandContext, args: list[bytes]) -> bytes:
    """BZMPOP: blocking variant of ZMPOP."""
    _parse_timeout_seconds(args[1], ctx.format)
    return changes.zmpop(ctx, [args[0], *args[2:]])


# fmt: off
_POP_ACCESS = ("RW access delete",)
_MOVE_ACCESS = ("RW access delete", "RW insert")
_KEYS_BEFORE_TIMEOUT = (1, -2, 1)
COMMANDS = (
    command(
        "BLPOP key... timeout", -3, "write blocking removes", blpop, "list", "2.0.0",
        "Blocking variant of LPOP", key=_KEYS_BEFORE_TIMEOUT, access=_POP_ACCESS,
        complexity="O(N) in the number of keys", timeout_at=-1,
    ),
    command(
        "BRPOP key... timeout", -3, "write blocking removes", brpop, "list", "2.0.0",
        "Blocking variant of RPOP", key=_KEYS_BEFORE_TIMEOUT, access=_POP_ACCESS,
        complexity="O(N) in the number of keys", timeout_at=-1,
    ),
    command(
        "BLMOVE source destination {LEFT|RIGHT} {LEFT|RIGHT} timeout", 6, "write denyoom blocking",
        blmove, "list", "6.2.0",
        "Blocking variant of LMOVE", key=(1, 2, 1),
        access=_MOVE_ACCESS, timeout_at=-1,
    ),
    command(
        "BRPOPLPUSH source destination timeout", 4, "write denyoom blocking", brpoplpush,
        "list", "2.2.0",
        "Blocking variant of RPOPLPUSH", key=(1, 2, 1),
        access=_MOVE_ACCESS, timeout_at=-1,
    ),
    command(
        "BLMPOP timeout numkeys key... {LEFT|RIGHT} [COUNT count]", -5, "write blocking movablekeys removes",
        blmpop,
        "list", "7.0.0", "Blocking variant of LMPOP", numkeys_at=2,
        access=_POP_ACCESS, complexity="O(N+M), N keys and M elements", timeout_at=1,
    ),
    command(
        "BZPOPMIN key... timeout", -3, "write fast blocking removes", bzpopmin, "sorted-set", "5.0.0",
        "Blocking variant of ZPOPMIN", key=_KEYS_BEFORE_TIMEOUT, access=_POP_ACCESS,
        complexity="O(log N) in the size of the set", timeout_at=-1,
    ),
    command(
        "BZPOPMAX key... timeout", -3, "write fast blocking removes", bzpopmax, "sorted-set", "5.0.0",
        "Blocking variant of ZPOPMAX", key=_KEYS_BEFORE_TIMEOUT, access=_POP_ACCESS,
        complexity="O(log N) in the size of the set", timeout_at=-1,
    ),
    command(
        "BZMPOP timeout numkeys key... {MIN|MAX} [COUNT count]", -5, "write blocking movablekeys removes",
        bzmpop,
        "sorted-set", "7.0.0", "Blocking variant of ZMPOP",
        numkeys_at=2, access=_POP_ACCESS, complexity="O(K + M log N), K keys and M members", timeout_at=1,
    ),
)
# fmt: on
