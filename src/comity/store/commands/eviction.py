"""The internal command that evicts keys from a cache keyspace."""

from collections.abc import Sequence

from comity.formats.resp import integer as number
from comity.formats.versions import FIRST
from comity.store.command import command
from comity.store.compat.arguments import integer
from comity.store.engines.layout import ABSENT
from comity.store.old_formats import WITH_PACED_CLEANUP
from comity.store.state.context import CommandContext

NAME = b"COMITY.EVICT"


def evict(ctx: CommandContext, args: Sequence[bytes]) -> bytes:
    """COMITY.EVICT {key version}...: delete the keys that were not written since they were chosen for
    eviction. Since format 11 it skips locked keys, where one of them used to hold up the whole command.
    """
    versions = {text: integer(text) for text in set(args[2::2])}
    chosen = [
        key
        for key, text in zip(args[1::2], args[2::2], strict=True)
        if (ctx.cell(key) or ABSENT)[1] == versions[text]
    ]
    if ctx.txns and ctx.format >= WITH_PACED_CLEANUP:
        chosen = [key for key in chosen if not ctx.txns.blocks((key,), writes=True)]
    gone = sum(map(ctx.delete, chosen))
    ctx.evicted_key_count += gone
    ctx.changes.evicted_keys += gone
    return number(gone)


# fmt: off
COMMANDS = (
    command(
        "COMITY.EVICT {key version}...", -3, "write internal", evict, "generic", "7.0.0",
        "Evict keys that have not changed", min_format=FIRST, event=lambda _: ["evicted"],
    ),
)
# fmt: on
