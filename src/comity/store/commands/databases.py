"""The table entries of MOVE and SWAPDB, and detection of a MOVE or COPY that names another database.

A group stores one database, so the client's node coordinates these commands instead of passing them to a log.
"""

from itertools import pairwise

from comity.formats.versions import FIRST
from comity.store.command import ONE_KEY, READ_UPDATE_ACCESS, SLOW_ON_LARGE_VALUE, command, node_only
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext


def names_database(args: list[bytes], selected: int) -> bool:
    """Return whether a command is a MOVE or COPY that a group of the database `selected` cannot execute, also
    inside CLIENT ONCE. Groups accept only `COPY ... DB 0`, and take it to mean their own database.
    """
    name = args[0].upper()
    if name == b"CLIENT":
        return len(args) > 4 and args[1].upper() == b"ONCE" and _names_database(args[4:], selected)
    return _names_database(args, selected)


def _names_database(args: list[bytes], selected: int) -> bool:
    name = args[0].upper()
    return name == b"MOVE" or (
        name == b"COPY"
        and any(word.upper() == b"DB" and (selected or value != b"0") for word, value in pairwise(args[3:]))
    )


def move(ctx: CommandContext, args: list[bytes]) -> bytes:
    """Reject a MOVE that has reached a group, as a signed request can."""
    raise CommandError(b"ERR this keyspace cannot move keys to another database")


# fmt: off
COMMANDS = (
    command(
        "MOVE key db", 3, "write fast names_database", move, "generic", "1.0.0",
        "Move a key to another database", key=ONE_KEY, access=READ_UPDATE_ACCESS,
        complexity="O(N) in the length of the value", slow_on=SLOW_ON_LARGE_VALUE, min_format=FIRST,
    ),
    command(
        "SWAPDB index1 index2", 3, "connection write fast dangerous noscript no_multi", node_only, "server",
        "4.0.0", "Swap two databases",
    ),
)
# fmt: on
