"""Recognizes the connections of the consistency probe, which statistics, MONITOR and CLIENT LIST leave out.

The probe names itself in its first command. Its connection stays hidden only while it sends the probe's
commands, so the name cannot hide access to a client's keys. The audit log records the probe like any client.
"""

from comity.node.clients.connection import Connection
from comity.store.command_table import TABLE, nested_command
from comity.store.state.probe_keys import is_probe_key

PROBE_NAME = b"comity-probe"
"""The connection name that the probe sets with HELLO."""

_KEYLESS_COMMANDS = frozenset({b"COMITY.SESSION", b"COMITY.STATUS", b"COMITY.VERDICT", b"INFO", b"SELECT"})
_VERDICT = TABLE[b"COMITY.VERDICT"]
"""The command table's entry for COMITY.VERDICT, with which the probe reports its results."""


def is_probe_greeting(args: list[bytes]) -> bool:
    """Return whether a command is the HELLO with which the probe opens a connection."""
    return args[0] == b"HELLO" and args[-2:] == [b"SETNAME", PROBE_NAME]


def may_be_probe(connection: Connection) -> bool:
    """Return whether a connection is new, and its user may report the probe's verdicts."""
    rights = connection.login.permissions
    return (
        not connection.answered_commands
        and rights is not None
        and rights.denial(_VERDICT, [_VERDICT.name, b""]) is None
    )


def accesses_probe_key(args: list[bytes]) -> bool:
    """Return whether a command, which may be wrapped in CLIENT ONCE, accesses one probe key and no other."""
    args = nested_command(args) or args
    single = len(args) > 2 if args[0] == b"SET" else len(args) == 2 and args[0] in (b"GET", b"DEL")
    return single and is_probe_key(args[1])


def is_probe_command(args: list[bytes]) -> bool:
    """Return whether a command is one that the probe sends after its greeting."""
    return args[0] in _KEYLESS_COMMANDS or args == [b"KEYSPACE", b"LIST"] or accesses_probe_key(args)
