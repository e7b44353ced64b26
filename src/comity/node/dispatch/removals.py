"""The commands that a node still accepts when its disk is nearly full, because they only remove data."""

from collections.abc import Iterable

from comity.store.command_table import TABLE, names_with_flag
from comity.store.commands.transactions import decode_exec

REMOVAL_COMMANDS = names_with_flag("removes")


def only_removes(args: list[bytes]) -> bool:
    """Return whether a command only removes data. Looks inside CLIENT ONCE and inside a transaction encoded
    as one EXEC.
    """
    name = args[0].upper()
    if name == b"CLIENT" and len(args) > 4 and args[1].upper() == b"ONCE":
        args = args[4:]
        name = args[0].upper()
    if name == b"EXEC":
        return transaction_only_removes(decode_exec(args)[1])
    if name == b"XGROUP":
        return len(args) > 1 and args[1].upper() in (b"DESTROY", b"DELCONSUMER")
    if name == b"REV.TXN":
        return not TABLE[name].may_add(args)
    return name in REMOVAL_COMMANDS


def transaction_only_removes(commands: Iterable[list[bytes]]) -> bool:
    """Whether each command of a transaction removes data or reads."""
    return all(args and (only_removes(args) or _is_read(args)) for args in commands)


def _is_read(args: list[bytes]) -> bool:
    command = TABLE.get(args[0].upper())
    return command is not None and {"write", "script", "internal"}.isdisjoint(command.flags)
