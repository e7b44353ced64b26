"""The blocking variants of the sorted set commands; see `comity.store.types.blocking`."""

from functools import partial

from comity.formats.resp import array
from comity.store.command import command, mpop_events
from comity.store.compat.replies import bulk
from comity.store.old_formats import WITH_COLLECTIONS
from comity.store.state.context import CommandContext
from comity.store.types.blocking import blocking, parse_timeout_seconds
from comity.store.types.sorted_sets import changes
from comity.store.types.sorted_sets.order import pop_one, score_reply, sorted_set
from comity.store.values.value import SORTED_SET


def _pop(ctx: CommandContext, args: list[bytes], lowest: bool) -> bytes:
    """BZPOPMIN and BZPOPMAX: pop from the first sorted set that exists."""
    parse_timeout_seconds(args[-1], ctx.format)
    for key in args[1:-1]:
        if sorted_set(ctx, key) is not None:
            member, score = pop_one(ctx, key, ctx.for_update(key, SORTED_SET), lowest)
            return array([bulk(key), bulk(member), score_reply(ctx, score)])
    return ctx.null_array


# fmt: off
_POP_ACCESS = ("RW access delete",)
COMMANDS = (
    *(command(
        f"B{name} key... timeout", -3, "write fast blocking removes takes_work",
        partial(_pop, lowest=name == "ZPOPMIN"), "sorted-set", "5.0.0", f"Blocking variant of {name}",
        key=(1, -2, 1), access=_POP_ACCESS, complexity="O(log N) in the size of the set", timeout_at=-1,
        min_format=WITH_COLLECTIONS, event=name.lower(),
    ) for name in ("ZPOPMIN", "ZPOPMAX")),
    command(
        "BZMPOP timeout numkeys key... {MIN|MAX} [COUNT count]", -5,
        "write blocking movablekeys removes takes_work", blocking(changes.zmpop, 1), "sorted-set", "7.0.0",
        "Blocking variant of ZMPOP", numkeys_at=2, access=_POP_ACCESS,
        complexity="O(K + M log N), K keys and M members", timeout_at=1, min_format=WITH_COLLECTIONS,
        event=mpop_events,
    ),
)
# fmt: on
