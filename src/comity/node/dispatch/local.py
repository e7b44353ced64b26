"""The declaration and execution of commands that a node answers itself; see `comity.node.commands`."""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass

from comity.formats import resp
from comity.formats.versions import FIRST
from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import Connection
from comity.node.clients.descriptions import MAX_NAME_BYTES
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.clients.secret_arguments import first_word
from comity.node.dispatch import disposable
from comity.node.dispatch.admission import Admission
from comity.node.dispatch.sliced import SlicedCommands, SlicedHandler
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import HELD, INTERNAL_ERROR
from comity.store.command import Command
from comity.store.command_table import arity_fits, find_subcommand, unknown_subcommand, wrong_arity
from comity.store.compat import replies
from comity.store.errors import CommandError
from comity.units import MILLISECOND_NS

Handler = Callable[[Connection, list[bytes]], bytes | None]
"""A command handler, called once all earlier commands are answered. It returns the reply, `HELD` if the
command must be retried later, or None if it delivers the reply itself.
"""

Splitter = Callable[[Connection, list[bytes]], list[list[bytes]]]
"""Returns shorter commands that together have the effect and the reply of a command, or none."""

SLOW_NS = MILLISECOND_NS
"""A command that takes this long counts towards the time of the turn; see `CommandInfo.was_slow`."""
CLIENT_FLAGS = "noscript loading stale"
"""The flags of most commands that any client may send."""
ADMIN_FLAGS = f"admin dangerous {CLIENT_FLAGS}"
PER_SUBCOMMAND = "depends on the subcommand"
"""The complexity of a container such as CLIENT."""


@dataclass(slots=True)
class NodeCommand:
    """The declaration of a node command. The fields are the arguments of `comity.store.command.command`.

    The flag "connection" is implied, unless the command has the flag "script".
    """

    usage: str
    arity: int
    flags: str
    handler: Handler | None
    """None for a container, for HELP, and for a command that its container or another executor answers."""
    group: str
    since: str
    summary: str
    _: KW_ONLY
    key: tuple[int, int, int] = (0, 0, 0)
    access: tuple[str, ...] = ()
    complexity: str = "O(1)"
    slow_on: str = ""
    tips: str = ""
    numkeys_at: int = 0
    min_format: int = FIRST

    @property
    def name(self) -> str:
        """The lower-case name, such as `client|list`."""
        return self.usage.partition(" ")[0].lower()


def subcommand(
    usage: str, arity: int, flags: str, handler: Handler | None, since: str, summary: str, tips: str = ""
) -> NodeCommand:
    """Declare a subcommand, whose `usage` begins with its container. It belongs to the container's group."""
    return NodeCommand(usage.replace(" ", "|", 1), arity, flags, handler, "", since, summary, tips=tips)


@dataclass(eq=False)
class Commands:
    """The base class of command modules, with the collaborators that all of them need."""

    context: NodeContext
    clients: ClientManager
    router: KeyRouter
    admission: Admission

    def declare(self, *commands: NodeCommand) -> None:
        """Declare the commands of this module, and set `handlers` to their handlers by name."""
        self.declared = commands
        self.handlers: dict[str, Handler] = {each.name: each.handler for each in commands if each.handler}


class LocalCommands:
    """The executor that passes each command that the node answers itself to its handler."""

    def __init__(self, clients: ClientManager, handlers: dict[str, Handler], split: Splitter) -> None:
        self.clients = clients
        self._split = split
        self._is_disposable = clients.context.is_disposable
        self._sliced = SlicedCommands(clients, self._error_reply)
        self.handlers = handlers
        """The handlers by lower-case command name. A subcommand is named like `client|list`."""

    def submit(self, request: ClientRequest) -> None:
        """Audit, execute and answer one local command."""
        if request.info.command.group == "pubsub" and (
            parts := self._split(request.connection, request.commands[0])
        ):
            self.clients.requeue_parts(request.connection, parts)
            return
        read_clock_ns = self.clients.context.timeout_extension.read_clock_ns
        started_ns, reply = read_clock_ns(), None
        if self.clients.audit.enabled and not request.is_retry:
            reply = self.clients.audit.record_admin_command(
                request.connection, request.info, request.commands[0]
            )
        reply = reply or self.reply(request.connection, request.info, request.commands[0], may_pause=True)
        took_ns = read_clock_ns() - started_ns
        request.info.was_slow = took_ns >= SLOW_NS
        if request.info.was_slow:
            self.clients.pacing.spent_ns += took_ns
        if reply is HELD:
            # The command needs a group that is frozen for a migration. Retry it later, like a data command.
            self.clients.park(request.connection, request.commands[0])
        elif reply is not None:
            executed = None if request.info.name == "multi" else request  # EXEC has the transaction's time.
            self.clients.answer(request.connection, reply, None, request.commands[0], executed)

    def reply(
        self, connection: Connection, info: CommandInfo, args: list[bytes], may_pause: bool = False
    ) -> bytes | None:
        """Run a command's handler and return its result, as described for `Handler`. An exception becomes an
        error reply.
        """
        connection.note_subcommand(args[1][:MAX_NAME_BYTES] if info.command.subcommands and args[1:] else b"")
        if self._is_disposable and (rejection := disposable.rejection(entry_of(info, args))):
            return rejection
        try:
            handler = self.handlers.get(info.name) or self._subcommand(info, args)
            if may_pause and isinstance(handler, SlicedHandler):
                return self._sliced.start(handler, connection, args)
            return handler(connection, args)
        except Exception as error:  # noqa: BLE001 - a bug must affect only the client that hit it
            return self._error_reply(connection, info.name, error)

    def _error_reply(self, connection: Connection, command: str, error: Exception) -> bytes:
        if isinstance(error, CommandError):
            return replies.error(error.text)
        self.clients.context.report_internal_error(error, command=command, address=connection.address)
        return INTERNAL_ERROR

    def _subcommand(self, info: CommandInfo, args: list[bytes]) -> Handler:
        """Return the handler of a subcommand, or raise its `subcommand_error` as a `CommandError`.

        A subcommand that is not declared may still have a handler, which rejects it in its own way.
        """
        if error := subcommand_error(info, args):
            handler = self.handlers.get(f"{info.name}|{printable(args[1].lower())}")
            if handler is not None and entry_of(info, args) is info.command:
                return handler
            raise CommandError(error[1:-2])
        name = entry_of(info, args).name
        if name.endswith(b"|HELP"):
            return ignoring_arguments(lambda: help_reply(info.command))
        return self.handlers[name.decode().lower()]


def entry_of(info: CommandInfo, args: list[bytes]) -> Command:
    """Return the table entry of a command's subcommand if it has a known one, otherwise of the command."""
    command = info.command
    return (find_subcommand(command, args[1]) if command.subcommands and len(args) > 1 else None) or command


def subcommand_error(info: CommandInfo, args: list[bytes]) -> bytes | None:
    """Return the error for an unknown subcommand, or for one with the wrong number of arguments."""
    if not info.command.subcommands or len(args) < 2:
        return None
    entry = entry_of(info, args)
    if entry is info.command:
        return unknown_subcommand(entry, first_word(args[1]))
    return None if arity_fits(entry, len(args)) else wrong_arity(entry)


def ignoring_arguments(make: Callable[[], bytes]) -> Handler:
    """Return a handler that ignores its connection and arguments, and replies with `make()`."""

    def reply(_connection: Connection, _args: list[bytes]) -> bytes:
        return make()

    return reply


def printable(data: bytes) -> str:
    """Decode at most 128 bytes of client input for use in an error message."""
    return data[:128].decode("utf-8", "surrogateescape")


def help_reply(container: Command) -> bytes:
    """Return the reply to a command's HELP subcommand, in the format of Redis."""
    name = container.title
    lines = [f"{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
    for entry in container.subcommands:
        lines += [f"{entry.title.removeprefix(name).strip()} {entry.syntax}".strip(), f"    {entry.summary}."]
    return resp.array([resp.simple(line) for line in lines])
