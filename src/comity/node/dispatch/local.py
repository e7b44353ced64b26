"""Commands that this node answers itself. Every module of commands adds its own."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from comity.formats import resp
from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import CommandGroup, Connection
from comity.node.clients.manager import ClientManager
from comity.node.dispatch.admission import Admission
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import DEFECT
from comity.store import replies
from comity.store.command import Command
from comity.store.command_table import arity_fits, find_subcommand, unknown_subcommand, wrong_arity
from comity.store.errors import CommandError

Handler = Callable[[Connection, list[bytes]], bytes | None]
"""Returns the reply, or None where it has arranged for one. Everything earlier is answered."""


@dataclass(eq=False)
class Commands:
    """The parts that every module of commands is given."""

    context: NodeContext
    clients: ClientManager
    directory: KeyRouter
    admission: Admission


class LocalCommands:
    """Finds who answers a command."""

    def __init__(self, clients: ClientManager, handlers: dict[str, Handler]) -> None:
        self.clients = clients
        self.handlers = handlers
        """By the name of the command, in lower case; of a sub-command as `client|list`."""

    def take(self, run: CommandGroup) -> None:
        """Answer a command."""
        reply = None
        if self.clients.audit.on:
            reply = self.clients.audit.administered(run.connection, run.route, run.commands[0])
        reply = reply or self.reply(run.connection, run.route, run.commands[0])
        if reply is not None:
            self.clients.answer(run.connection, reply)
            if self.clients.onlookers.least_ns <= 0:  # Somebody wants to see everything.
                self.clients.onlookers.took(run, 0)

    def reply(self, connection: Connection, route: CommandInfo, args: list[bytes]) -> bytes | None:
        """The reply to a command; None where it comes later, or was given already."""
        try:
            handler = self.handlers.get(route.name) or self._subcommand(route.command, args)
            return handler(connection, args)
        except CommandError as error:
            return replies.error(error.text)
        except Exception as error:  # noqa: BLE001 - it concerns who has sent it, and nobody else
            self.clients.context.defect(error, command=route.name, address=connection.address)
            return DEFECT

    def _subcommand(self, container: Command, args: list[bytes]) -> Handler:
        """Who answers the sub-command of a command that is nothing without one."""
        entry = find_subcommand(container, args[1])
        if entry is None:
            raise CommandError(unknown_subcommand(container, args[1])[1:-2])
        if not arity_fits(entry, len(args)):
            raise CommandError(wrong_arity(entry)[1:-2])
        if entry.name.endswith(b"|HELP"):
            return always(lambda: help_of(container))
        return self.handlers[entry.name.decode().lower()]


def always(make: Callable[[], bytes]) -> Handler:
    """A handler for what everybody is answered alike, whatever was asked."""

    def reply(_connection: Connection, _args: list[bytes]) -> bytes:
        return make()

    return reply


def shown(data: bytes) -> str:
    """The bytes that a client sent, for an error text: at most 128 of them."""
    return data[:128].decode("utf-8", "surrogateescape")


def help_of(container: Command) -> bytes:
    """The reply to HELP, as Redis words it, from the table."""
    name = container.title
    lines = [f"{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
    for entry in container.subcommands:
        lines += [f"{entry.title.removeprefix(name).strip()} {entry.syntax}".strip(), f"    {entry.summary}."]
    return resp.array([resp.simple(line) for line in lines])
