"""Which numbered databases a command accesses, for the ACL rules `db=`, `alldbs` and `resetdbs`."""

from collections.abc import Collection

from comity.store.command import Command

KEYSPACE_WRITES = (b"DROP", b"ATTACH")
"""The subcommands of KEYSPACE that remove or replace all keys of a keyspace."""
_ALL_DATABASE_COMMANDS = frozenset({b"FLUSHALL", b"COMITY.BACKUP", b"SYNC", b"PSYNC"})
_INDEX_ARGUMENTS = {b"SELECT": slice(1, 2), b"SWAPDB": slice(1, 3), b"MOVE": slice(2, 3)}
"""The arguments of each command that are database numbers."""
_MAX_INDEX_DIGITS = 10


def writes_keyspace(command: Command, args: list[bytes]) -> bool:
    """Return whether a call is one of `KEYSPACE_WRITES`."""
    return command.name == b"KEYSPACE" and len(args) > 2 and args[1].upper() in KEYSPACE_WRITES


def denied_database(
    allowed: Collection[int], command: Command, args: list[bytes], selected: int
) -> bytes | None:
    """Return None if a command accesses only `allowed` databases. Otherwise return the argument that names
    another database, or else the command's name.
    """
    for word in _index_arguments(command, args):
        # Any other argument is rejected by the command itself.
        if word.isdigit() and len(word) <= _MAX_INDEX_DIGITS and int(word) not in allowed:
            return word
    if command.name in _ALL_DATABASE_COMMANDS or writes_keyspace(command, args):
        return command.name.lower()
    accesses_keys = command.first_key > 0 or "connection" not in command.flags or command.group == "search"
    if command.name in (b"SELECT", b"SWAPDB") or "pubsub" in command.flags or not accesses_keys:
        return None
    return None if selected in allowed else command.name.lower()


def may_write_to_first_database(command: Command, args: list[bytes]) -> bool:
    """Return whether a MOVE or COPY names database 0 as its destination."""
    return any(not word.strip(b"+-0") for word in _index_arguments(command, args))


def _index_arguments(command: Command, args: list[bytes]) -> list[bytes]:
    if command.name == b"COPY":
        return [args[at + 1] for at in range(3, len(args) - 1) if args[at].upper() == b"DB"]
    if command.name == b"COMITY.CHANGES":
        # A named keyspace is in database 0. For the others, the command itself checks again with the number.
        return [
            word if word.isdigit() else b"0" for word in args[1:2] if word != b"default" and word[:1] != b":"
        ]
    return args[_INDEX_ARGUMENTS.get(command.name, slice(0))]
