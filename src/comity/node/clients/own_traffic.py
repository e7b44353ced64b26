"""Recognizes commands that no application asked for: those of comity's tools, and optional handshakes."""

import re
from collections.abc import Sequence

from comity.node.clients.connection import Connection
from comity.version import ASK_FOR_ERRORS, TOOL_LIBRARY

TOOL_LIB_NAME = TOOL_LIBRARY.encode()
"""Any client can claim this name, so it affects only traces, the dashboard and `comity-outage`, and never
MONITOR, SLOWLOG or the audit log. See also `ClientRequest.may_copy`.
"""
APPLICATION, HANDSHAKE, TOOL = "", "handshake", "comity"
"""The senders of a command."""

HANDSHAKE_SUBCOMMANDS = frozenset({b"MAINT_NOTIFICATIONS", b"SETINFO", b"CAPA"})
"""The subcommands of CLIENT that libraries try on each new connection, and whose errors they ignore."""
_OWN_CLIENT_ID = re.compile(rb"[0-9a-f]{16}")
_TOOL_COMMANDS = frozenset(
    {
        b"COMITY.STATUS",
        b"COMITY.CLUSTER",
        b"COMITY.EVENTS",
        b"COMITY.SPANS",
        b"COMITY.VERDICT",
        b"COMITY.BACKUP",
        b"COMITY.DESTRUCTIVE",
        b"COMITY.PIN",
        b"COMITY.RESTORE",
    }
)


def note_own_client(connection: Connection, args: Sequence[bytes]) -> None:
    """Recognize the greeting of comity's client or tools. It grants nothing, so it needs no permission."""
    if tuple(args) in (ASK_FOR_ERRORS, (b"CLIENT", b"SETINFO", b"LIB-NAME", TOOL_LIB_NAME)):
        connection.ask_for_errors()


def note_request_id(connection: Connection, args: Sequence[bytes]) -> None:
    """Recognize a `comity.Client` of a release without the greeting, by the form of its ID in CLIENT ONCE."""
    if len(args) > 4 and args[1] == b"ONCE" and args[0] == b"CLIENT" and _OWN_CLIENT_ID.fullmatch(args[2]):
        connection.ask_for_errors()


def is_tool(connection: Connection) -> bool:
    """Return whether a client has introduced itself as one of comity's tools."""
    return connection.options.library.get(b"LIB-NAME") == TOOL_LIB_NAME


def acts_for_tool(connection: Connection) -> bool:
    """Return whether a connection is that of a tool, or sends commands on behalf of one."""
    return any(map(is_tool, connection.origins()))


def sender_of(connection: Connection, args: Sequence[bytes]) -> str:
    """Return who sent a command. `args` may be empty if the command is not known any more."""
    name = args[0].upper() if args else b""
    if name == b"COMITY.ROUTES" or (
        name == b"CLIENT" and args[1:] and args[1].upper() in HANDSHAKE_SUBCOMMANDS
    ):
        return HANDSHAKE
    if connection.is_uncounted or name in _TOOL_COMMANDS or is_tool(connection):
        return TOOL
    return APPLICATION
