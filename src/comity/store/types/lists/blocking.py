"""The blocking variants of the list commands; see `comity.store.types.blocking`."""

from functools import partial

from comity.store.command import command, move_events, mpop_events
from comity.store.compat.replies import bulk_pair
from comity.store.old_formats import WITH_COLLECTIONS
from comity.store.state.context import CommandContext
from comity.store.types.blocking import blocking, parse_timeout_seconds
from comity.store.types.lists import commands as lists
from comity.store.types.lists.commands import lmove_events
from comity.store.values.value import LIST


def _pop(ctx: CommandContext, args: list[bytes], left: bool) -> bytes:
    """BLPOP and BRPOP: pop from the first list that exists."""
    parse_timeout_seconds(args[-1], ctx.format)
    for key in args[1:-1]:
        if (value := ctx.value(key, LIST)) is not None:
            return bulk_pair(key, lists.pop_one(ctx, key, value, left))
    return ctx.null_array


# fmt: off
_POP_ACCESS = ("RW access delete",)
_MOVE_ACCESS = ("RW access delete", "RW insert")
COMMANDS = (
    *(command(
        f"B{name} key... timeout", -3, "write blocking removes takes_work",
        partial(_pop, left=name == "LPOP"), "list", "2.0.0", f"Blocking variant of {name}", key=(1, -2, 1),
        access=_POP_ACCESS, timeout_at=-1, complexity="O(N) in the number of keys",
        min_format=WITH_COLLECTIONS, event=name.lower(),
    ) for name in ("LPOP", "RPOP")),
    command(
        "BLMOVE source destination {LEFT|RIGHT} {LEFT|RIGHT} timeout", 6, "write denyoom blocking takes_work",
        blocking(lists.lmove, -1), "list", "6.2.0", "Blocking variant of LMOVE", key=(1, 2, 1),
        access=_MOVE_ACCESS, timeout_at=-1, min_format=WITH_COLLECTIONS, event=lmove_events,
    ),
    command(
        "BRPOPLPUSH source destination timeout", 4, "write denyoom blocking takes_work",
        blocking(lists.rpoplpush, -1), "list", "2.2.0", "Blocking variant of RPOPLPUSH", key=(1, 2, 1),
        access=_MOVE_ACCESS, timeout_at=-1, min_format=WITH_COLLECTIONS, event=move_events("rpop", "lpush"),
    ),
    command(
        "BLMPOP timeout numkeys key... {LEFT|RIGHT} [COUNT count]", -5,
        "write blocking movablekeys removes takes_work", blocking(lists.lmpop, 1), "list", "7.0.0",
        "Blocking variant of LMPOP", numkeys_at=2, access=_POP_ACCESS,
        complexity="O(N+M), N keys and M elements", timeout_at=1, min_format=WITH_COLLECTIONS,
        event=mpop_events,
    ),
)
# fmt: on
