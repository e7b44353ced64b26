"""Commands that the node answers itself, such as PUBLISH or CONFIG SET, inside a transaction or a script.

The log cannot undo these commands, and a transaction may be aborted or retried. Those that a client queued
after MULTI therefore run once, in order, after the transaction has committed, and their replies then take
their places in the reply to EXEC. The exceptions are in `_COMMANDS_RUN_BEFORE_COMMIT`.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass

from comity.formats import resp
from comity.formats.reply_arrays import split_array
from comity.node.clients.command_info import LOCAL, CommandInfo
from comity.node.clients.connection import Connection, Request
from comity.node.dispatch.local import Commands, entry_of, subcommand_error
from comity.node.groups.internal_requests import anonymous_session
from comity.node.runtime.errors import HELD, PARK_TIMEOUT
from comity.node.runtime.message_marks import MarkedCommand, transaction_mark
from comity.node.txn.transaction import QueuedCommands, Transaction
from comity.store.command_table import names_with_flag
from comity.store.scripts.overlay import NOT_ALLOWED_IN_SCRIPT

NEEDS_OWN_REPLY_STREAM = b"-ERR %b isn't allowed for a DENY BLOCKING client\r\n"
"""The error for a command that streams its replies, and so cannot run in a transaction."""
REPLIES_TOO_LARGE = (
    b"-ERR the command was not executed, because the transaction's replies exceed %d bytes\r\n"
)

PUBLISH_COMMANDS = names_with_flag("publishes")
_COMMANDS_RUN_BEFORE_COMMIT = frozenset(
    {b"PING", b"ECHO", b"TIME", b"UNWATCH", b"CLIENT|TRACKING", b"CLIENT|CACHING"}
)
"""The commands that have no effect, or whose effect the transaction's own reads need."""
_STREAMING_COMMANDS = frozenset({b"MONITOR", b"SSUBSCRIBE"})
"""The commands that Redis queues, but answers with an error in EXEC."""


def runs_after_commit(info: CommandInfo, args: list[bytes]) -> bool:
    """Return whether a queued command runs on this node after its transaction has committed."""
    if info.kind != LOCAL:
        return False
    name = entry_of(info, args).name
    return name not in _COMMANDS_RUN_BEFORE_COMMIT and name != b"CLIENT|ONCE"


@dataclass(eq=False)
class NestedNodeCommands(Commands):
    """The executor of node commands for transactions and scripts."""

    run_local: Callable[[Connection, CommandInfo, list[bytes]], bytes | None]
    """Runs a command that the node answers itself, such as PING."""
    count_receivers: Callable[[Connection, list[bytes]], int]
    """Returns the number of receivers that a client's PUBLISH or SPUBLISH command would have now."""
    hold_publishers: Callable[[Iterable[Connection]], AbstractContextManager[None]]

    def awaiting_delivery(self, txns: Iterable[Transaction]) -> AbstractContextManager[None]:
        """Return a block in which to `publish`. The replies to `txns` wait for those messages' delivery."""
        return self.hold_publishers(txn.request.connection for txn in txns)

    def publish(self, commands: list[list[bytes]]) -> None:
        """Run the PUBLISH and SPUBLISH commands of a script that has committed."""
        for args in commands:  # The node is the sender: the script's client may have disconnected by now.
            self.run_local(anonymous_session(), self.admission.command_index.by_name[args[0].upper()], args)

    def run_after_commit(self, connection: Connection, commands: QueuedCommands, last: list[bytes]) -> None:
        """Arrange that a transaction's node commands run when `last`, its EXEC or CLIENT ONCE, succeeds."""
        pending = [
            (position, info, args)
            for position, (info, args) in enumerate(commands)
            if info.kind == LOCAL and runs_after_commit(info, args)
        ]
        if pending and len(last) > 1:
            mark = transaction_mark(last[2], last[3], [args for _, args in commands])
            pending = [
                (at, info, MarkedCommand(args, mark, at) if info.command.name in PUBLISH_COMMANDS else args)
                for at, info, args in pending
            ]
        connection.filter_replies(_AfterCommit(self, connection, pending).on_reply if pending else None)

    def run_in_transaction(
        self, connection: Connection, info: CommandInfo, args: list[bytes]
    ) -> bytes | None:
        """Run one command of a committed transaction. Return its reply, or None if that comes later."""
        if connection.login.needs_acl_check and (error := self._revocation_error(connection, info, args)):
            return error
        if info.command.name in _STREAMING_COMMANDS:
            return NEEDS_OWN_REPLY_STREAM % info.command.name
        if connection.closed and info.name.endswith("subscribe"):
            return resp.OK  # Nothing would ever remove the subscription.
        connection.note_command(info.name)
        # CLIENT REPLY applies to the reply to EXEC as a whole.
        suppressed = connection.suppressed_replies
        connection.suppress_replies(0)
        reply = self._run(connection, info, args)
        connection.suppress_replies(suppressed)
        return PARK_TIMEOUT if reply is HELD else reply

    def _revocation_error(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bytes | None:
        """Return the error for a command whose permission was revoked after EXEC had authorized it.

        Messages and SELECT belong to the writes that have committed, so they run regardless. Others, such as
        SUBSCRIBE or ACL SETUSER, could make the revocation void. None needs the lease again.
        """
        if info.command.name in PUBLISH_COMMANDS or info.name == "select":
            return None
        access = self.admission.access
        denied = access.denial(connection, info, args, needs_lease=False)
        return None if denied is None else access.reject(connection, info, args, denied, "multi")

    def run_in_script(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bytes:
        """Run a command for a script, and return its reply in RESP2."""
        if (error := subcommand_error(info, args)) is not None:
            return error
        if "noscript" in entry_of(info, args).flags:
            return NOT_ALLOWED_IN_SCRIPT
        with connection.in_script():
            reply = self._run(connection, info, args)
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

    def on_reply(self, request: Request, reply: bytes) -> bytes | None:
        """Handle the reply to EXEC, or the late reply of a node command. Return the reply for the client, or
        None while a command is outstanding.
        """
        if self._replies:
            self._record(reply)
        elif request.info.name == "exec" and reply[:1] == b"*" and reply[1:2] != b"-":
            self._replies = split_array(reply)
        else:  # The transaction did not commit.
            self._connection.filter_replies(None)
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
        self._connection.filter_replies(None)
        self._connection.note_command("exec")
        return resp.array(self._replies)
