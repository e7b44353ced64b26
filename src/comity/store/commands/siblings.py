"""Internal commands on all concurrent values (siblings) of a key.

The handlers serve groups with one value for each key; `node.groups.keyed.siblings` serves the others.
"""

from comity.formats import resp
from comity.formats.versions import FIRST
from comity.store.command import ONE_KEY, command
from comity.store.commands.migration import MALFORMED
from comity.store.engines.layout import VALUE
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext
from comity.store.values.paged_string import as_string

GET_SIBLINGS = b"COMITY.GETALL"
SET_SIBLINGS = b"COMITY.SETALL"


def split_siblings(commands: list[list[bytes]]) -> tuple[list[list[bytes]], list[bytes]]:
    """Split the copy of a key into the commands for its newest value, and the arguments of the COMITY.SETALL
    that follows if there are older ones. These are registers, newest first, with b"" for a tombstone.
    """
    if commands and commands[-1][0] == SET_SIBLINGS:
        return commands[:-1], commands[-1][2:]
    return commands, []


def get_siblings(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.GETALL key: return an array of the key's values."""
    cell = ctx.cell(args[1])
    string = None if cell is None else as_string(cell[VALUE])
    return resp.array([] if string is None else [resp.bulk(bytes(string))])


def set_siblings(_ctx: CommandContext, _args: list[bytes]) -> bytes:
    """COMITY.SETALL key register...: fail, because this group cannot store them."""
    raise CommandError(MALFORMED)


# fmt: off
COMMANDS = (
    command(
        "COMITY.GETALL key", 2, "readonly internal", get_siblings, "comity", "7.0.0",
        "Return the concurrent values of a key", key=ONE_KEY, min_format=FIRST,
    ),
    command(
        "COMITY.SETALL key register...", -3, "write internal", set_siblings, "comity", "7.0.0",
        "Replace a key with concurrent values", key=ONE_KEY, min_format=FIRST, event="",
    ),
)
# fmt: on
