"""Commands that the node answers itself, such as PUBLISH or CONFIG SET, inside a transaction or a script.

The log cannot undo these commands, and a transaction may be aborted or retried. Those that a client queued
after MULTI therefore run once, in order, after the transaction has committed, and their replies then take
their places in the reply to EXEC. The exceptions are in `_COMMANDS_RUN_BEFORE_COMMIT`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from comity.formats import resp
from comity.formats.reply_arrays import split_array
from comity.node.clients.command_info import LOCAL, CommandInfo
from comity.node.clients.connection import ClientRequest, Connection
from comity.node.dispatch.local import Commands
from comity.node.runtime.errors import HELD, PARK_TIMEOUT
from comity.store.command import Command
from comity.store.command_table import arity_fits, find_subcommand, unknown_subcommand, wrong_arity
from comity.store.scripts.lua import sha_of
from comity.store.scripts.overlay import NOT_ALLOWED_IN_SCRIPT

QueuedCommands = list[tuple[CommandInfo, list[bytes]]]

NOT_ALLOWED_IN_MULTI = b"-ERR Command not allowed inside a transaction\r\n"
SWAP_NOT_ATOMIC = b"-ERR SWAPDB changes the cluster's metadata, so it cannot be in a transaction\r\n"
TAKES_EFFECT_TOO_LATE = (
    b"-ERR '%b' cannot follow '%b' in a transaction, because '%b' takes effect only after the commit; "
    b"send it before MULTI\r\n"
)
NEEDS_OWN_REPLY_STREAM = b"-ERR %b isn't allowed for a DENY BLOCKING client\r\n"
"""The error for a command that streams its replies, and so cannot run in a transaction."""
REPLIES_TOO_LARGE = (
    b"-ERR the command was not executed, because the transaction's replies exceed %d bytes\r\n"
)

_COMMANDS_RUN_BEFORE_COMMIT = frozenset(
    {b"PING", b"ECHO", b"TIME", b"UNWATCH", b"CLIENT|TRACKING", b"CLIENT|CACHING"}
)
"""The commands that have no effect, or whose effect the transaction's own reads need."""
_STREAMING_COMMANDS = frozenset({b"MONITOR", b"SSUBSCRIBE"})
"""The commands that Redis queues, but answers with an error in EXEC."""
_LIBRARY_CHANGES = frozenset({b"FUNCTION|LOAD", b"FUNCTION|DELETE", b"FUNCTION|FLUSH", b"FUNCTION|RESTORE"})
_EVAL_BY_EVALSHA = {"evalsha": b"EVAL", "evalsha_ro": b"EVAL_RO"}


def _entry_of(info: CommandInfo, args: list[bytes]) -> Command:
    """Return the table entry of a command's subcommand if it has a known one, otherwise of the command."""
    command = info.command
    return (find_subcommand(command, args[1]) if command.subcommands and len(args) > 1 else None) or command


def _subcommand_error(info: CommandInfo, args: list[bytes]) -> bytes | None:
    """Return the error for an unknown subcommand, or for one with the wrong number of arguments."""
    if not info.command.subcommands or len(args) < 2:
        return None
    entry = _entry_of(info, args)
    if entry is info.command:
        return unknown_subcommand(entry, args[1])
    return None if arity_fits(entry, len(args)) else wrong_arity(entry)


def queueing_error(connection: Connection, info: CommandInfo, args: list[bytes]) -> bytes | None:
    """Return the error if a command cannot join the connection's transaction, otherwise None."""
    if info.kind == LOCAL:
        entry = _entry_of(info, args)
        if entry.name == b"SWAPDB":
            return SWAP_NOT_ATOMIC
        if "no_multi" in entry.flags or info.command.group == "comity":
            return NOT_ALLOWED_IN_MULTI
        if entry.name in _LIBRARY_CHANGES or _changes_login(connection, info, args):
            connection.multi_late_changes.add(entry.name)
        if entry.name != b"CLIENT|ONCE":
            return _subcommand_error(info, args)
    for name in sorted(connection.multi_late_changes):
        if name not in _LIBRARY_CHANGES or info.name.startswith("fcall"):
            return TAKES_EFFECT_TOO_LATE % (info.name.encode(), name.lower(), name.lower())
    return None


def _changes_login(connection: Connection, info: CommandInfo, args: list[bytes]) -> bool:
    """Return whether a command may change the connection's user or its RESP version."""
    if info.name == "hello" and len(args) > 1:
        return args[1] != b"%d" % connection.protocol or b"AUTH" in map(bytes.upper, args[2:])
    return info.name == "auth"


def runs_after_commit(info: CommandInfo, args: list[bytes]) -> bool:
    """Return whether a queued command runs on this node after its transaction has committed."""
    if info.kind != LOCAL:
        return False
    name = _entry_of(info, args).name
    return name not in _COMMANDS_RUN_BEFORE_COMMIT and name != b"CLIENT|ONCE"


def inline_loaded_scripts(commands: QueuedCommands, resolved: list[list[bytes] | bytes]) -> None:
    """In `resolved`, replace each EVALSHA of a script that the same transaction loads earlier with EVAL."""
    loaded: dict[bytes, bytes] = {}
    for position, (info, args) in enumerate(commands):
        if info.name == "script" and args[1].upper() == b"LOAD":
            loaded[sha_of(args[2])] = args[2]
        elif info.name in _EVAL_BY_EVALSHA and args[1].lower() in loaded and resolved[position] is args:
            resolved[position] = [_EVAL_BY_EVALSHA[info.name], loaded[args[1].lower()], *args[2:]]


@dataclass(eq=False)
class NestedNodeCommands(Commands):
    """The executor of node commands for transactions and scripts."""

    run_local: Callable[[Connection, CommandInfo, list[bytes]], bytes | None]

    def run_after_commit(self, connection: Connection, commands: QueuedCommands) -> None:
        """Arrange that the node commands of a transaction run when its EXEC succeeds."""
        pending = [
            (position, info, args)
            for position, (info, args) in enumerate(commands)
            if info.kind == LOCAL and runs_after_commit(info, args)
        ]
        connection.reply_filter = _AfterCommit(self, connection, pending).on_reply if pending else None

    def run_in_transaction(
        self, connection: Connection, info: CommandInfo, args: list[bytes]
    ) -> bytes | None:
        """Run one command of a committed transaction. Return its reply, or None if that comes later."""
        access = self.admission.access
        denied = access.denial(connection, info, args) if connection.needs_acl_check else None
        if denied is not None:
            return access.reject(connection, info, args, denied, "multi")
        if info.command.name in _STREAMING_COMMANDS:
            return NEEDS_OWN_REPLY_STREAM % info.command.name
        if connection.closed and info.name.endswith("subscribe"):
            return resp.OK  # Nothing would ever remove the subscription.
        connection.last_command = info.name
        # CLIENT REPLY applies to the reply to EXEC as a whole.
        suppressed, connection.suppressed_replies = connection.suppressed_replies, 0
        reply = self._run(connection, info, args)
        connection.suppressed_replies = suppressed
        return PARK_TIMEOUT if reply is HELD else reply

    def run_in_script(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bytes:
        """Run a command for a script, and return its reply in RESP2."""
        if (error := _subcommand_error(info, args)) is not None:
            return error
        if "noscript" in _entry_of(info, args).flags:
            return NOT_ALLOWED_IN_SCRIPT
        protocol, last_command = connection.protocol, connection.last_command
        connection.protocol = 2
        reply = self._run(connection, info, args)
        connection.protocol, connection.last_command = protocol, last_command
        assert reply is not None, f"'{info.name}' replies later, so it needs the flag noscript"
        return reply

    def _run(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bytes | None:
        audit = self.clients.audit
        rejection = audit.record_admin_command(connection, info, args) if audit.enabled else None
        return rejection or self.run_local(connection, info, args)


class _AfterCommit:
    """Runs a transaction's node-local commands (such as PUBLISH or CONFIG SET) after it commits, and inserts
    their replies into the reply to EXEC.
    """

    def __init__(
        self,
        executor: NestedNodeCommands,
        connection: Connection,
        pending: Sequence[tuple[int, CommandInfo, list[bytes]]],
    ) -> None:
        self._executor = executor
        self._connection = connection
        self._pending = deque(pending)
        self._replies: list[bytes] = []
        """The replies of all commands, once the transaction has committed."""
        self._reply_bytes = 0
        self._is_running = False

    def on_reply(self, request: ClientRequest, reply: bytes) -> bytes | None:
        """Handle the reply to EXEC, or the late reply of a node command. Return the reply for the client, or
        None while a command is outstanding.
        """
        if self._replies:
            self._record(reply)
        elif request.info.name == "exec" and reply[:1] == b"*" and reply[1:2] != b"-":
            self._replies = split_array(reply)
        else:  # The transaction did not commit.
            self._connection.reply_filter = None
            return reply
        return None if self._is_running else self._run_pending()

    def _record(self, reply: bytes) -> None:
        self._replies[self._pending.popleft()[0]] = reply
        self._reply_bytes += len(reply)

    def _run_pending(self) -> bytes | None:
        limit, self._is_running = self._executor.context.request_limits.transaction_bytes, True
        while count := len(self._pending):
            _, info, args = self._pending[0]
            # The commands after a SELECT have already run in its database, so it must take effect.
            if self._reply_bytes > limit and info.name != "select":
                self._record(REPLIES_TOO_LARGE % limit)
            elif (reply := self._executor.run_in_transaction(self._connection, info, args)) is not None:
                self._record(reply)
            elif len(self._pending) == count:  # Otherwise the handler has already delivered its reply.
                self._is_running = False
                return None
        self._connection.reply_filter, self._connection.last_command = None, "exec"
        return resp.array(self._replies)
