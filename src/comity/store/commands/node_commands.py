"""The table entries of node commands, and handlers for those that may reach the log inside a transaction.

Node commands are declared beside their handlers in `comity.node`, which the store cannot import. Yet ACLs,
COMMAND and the replay of a log need the whole table without a node. `python -m tools.node_commands` therefore
copies the declarations to `node_commands.json`, and a test fails if that file is out of date.
"""

import json
from importlib.resources import files
from typing import Any

from comity.formats.resp import OK
from comity.formats.versions import FIRST
from comity.store.command import Apply, Command, command, node_only
from comity.store.commands.transactions import client
from comity.store.compat.arguments import WRONG_DATABASE, arity_error, integer
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext


def ping(ctx: CommandContext, args: list[bytes]) -> bytes:
    """PING: return PONG, or the message."""
    if len(args) > 2:
        raise arity_error(args[0])
    return bulk(args[1]) if len(args) == 2 else b"+PONG\r\n"


def echo(ctx: CommandContext, args: list[bytes]) -> bytes:
    """ECHO: return the message."""
    return bulk(args[1])


def select(ctx: CommandContext, args: list[bytes]) -> bytes:
    """SELECT, if it reaches the state machine: accept only 0, because a group stores one database. The
    client's node handles an ordinary SELECT.
    """
    if integer(args[1]) != 0:
        raise CommandError(WRONG_DATABASE)
    return OK


_LOG_HANDLERS: dict[str, Apply] = {"PING": ping, "ECHO": echo, "SELECT": select, "CLIENT": client}
_OLD_FORMATS = {
    **dict.fromkeys(["COMITY.DESTRUCTIVE", "COMITY.CHANGES", "COMITY.WRITES"], 10),
    **dict.fromkeys(["FT.CREATE", "FT.SEARCH", "FT.INFO", "FT._LIST", "FT.DROPINDEX"], 10),
    **dict.fromkeys(["FT.ALTER", "FT.ALIASADD", "FT.ALIASUPDATE", "FT.ALIASDEL"], 11),
    **dict.fromkeys(["FT.AGGREGATE", "FT.CURSOR", "COMITY.PIN"], 11),
}
"""The first formats of some commands. In an older entry or Byzantine block they get another error, which a
session may store, so all replicas must agree on it.
"""


def _entry(row: dict[str, Any]) -> Command:
    """Build a table entry from a row of the file, which has the arguments of `command`."""
    arguments: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value for name, value in row.items()
    }
    if "script" not in row["flags"].split():
        arguments["flags"] += " connection"
    arguments["subcommands"] = tuple(_entry(each) for each in row.get("subcommands", ()))
    name = row["usage"].partition(" ")[0]
    arguments.setdefault("min_format", _OLD_FORMATS.get(name, FIRST))
    return command(apply=_LOG_HANDLERS.get(name, node_only), **arguments)


COMMANDS = tuple(map(_entry, json.loads((files(__package__) / "node_commands.json").read_bytes())))
