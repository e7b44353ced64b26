"""The writes of MOVE and COPY ... DB, which differ from DEL, SET and COMITY.TAKE only in their notifications.

Nodes log them since cluster format 9.
"""

from collections.abc import Sequence

from comity.formats.resp import OK
from comity.formats.versions import FIRST
from comity.store.command import command
from comity.store.commands.migration import IMPORT_PART, delete_migrated, import_part
from comity.store.compat.arguments import integer
from comity.store.engines.layout import VALUE
from comity.store.old_formats import WITH_CHANGE_FEED
from comity.store.state.change_feed import KeyChange
from comity.store.state.context import CommandContext

DEPART = b"COMITY.DEPART"
"""The command that deletes a key that moves to another database."""
ARRIVE = b"COMITY.ARRIVE"
"""The command that stores a value from another database."""
MOVE_FROM = b"move_from"
"""The keyspace notification for the key that MOVE removes."""
PLACEHOLDER_EVENT = b"set"
"""The keyspace notification of `create_briefly`, which no transfer has."""
_STRING, _PART = b"string", b"part"


def with_event(commands: list[list[bytes]], event: bytes) -> list[list[bytes]]:
    """Convert the result of `copy_commands` into commands that together cause one keyspace notification,
    `event`.
    """
    converted = []
    for args in commands:
        key, own_event = args[1], event if args is commands[-1] else b""
        if args[0] == b"DEL":
            converted.append([DEPART, key] if event == MOVE_FROM else args)
        elif args[0] == IMPORT_PART:
            converted.append([ARRIVE, key, args[2], args[3], _PART, own_event])
        elif args[0] == b"SET":
            converted.append([ARRIVE, key, args[4] if len(args) > 3 else b"0", args[2], _STRING, own_event])
        else:
            converted.append(args)
    return converted


def create_briefly(key: bytes, cluster_format: int) -> list[bytes]:
    """Return the command that creates a key which the next one deletes, so that WATCH notices. Its value is
    made up, so a change feed must be able to tell it from a client's SET.
    """
    if cluster_format < WITH_CHANGE_FEED:
        return [b"SET", key, b""]
    return [ARRIVE, key, b"0", b"", _STRING, PLACEHOLDER_EVENT]


def is_part(args: Sequence[bytes]) -> bool:
    """Return whether a COMITY.ARRIVE carries a part of a collection, and not a string."""
    return args[4] == _PART


def arrive(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.ARRIVE key expires data string|part event: store a string, or a part of a collection."""
    if is_part(args):
        return import_part(ctx, args)
    ctx.put(args[1], args[3], integer(args[2]))
    return OK


def _arrive_events(change: KeyChange) -> list[str]:
    is_new = change.before[VALUE] is None and change.now[VALUE] is not None
    return [*filter(None, ("new" if is_new else "", change.args[5].decode("latin-1")))]


# fmt: off
COMMANDS = (
    command(
        "COMITY.DEPART key", 2, "write internal", delete_migrated, "comity", "7.0.0",
        "Delete a key that moves to another database", key=(1, 1, 1), min_format=FIRST,
        event=lambda _: ["move_from"],
    ),
    command(
        "COMITY.ARRIVE key expires data string|part event", 6, "write internal", arrive, "comity", "7.0.0",
        "Store a value from another database", key=(1, 1, 1), min_format=FIRST, event=_arrive_events,
    ),
)
# fmt: on
