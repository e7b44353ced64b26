"""Recognizes requests that may add data, which a keyspace at its `maxmemory` rejects."""

from comity.store.command_table import find, nested_command
from comity.store.commands.transactions import decode_exec


def adds_data(args: list[bytes]) -> bool:
    """Return whether a command may add data. Looks inside CLIENT ONCE and inside a transaction encoded as one
    EXEC.
    """
    args = nested_command(args) or args
    commands = decode_exec(args)[1] if args[0] == b"EXEC" else [args]
    return any(each and (command := find(each[0])) and command.may_add(each) for each in commands)
