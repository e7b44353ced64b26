"""What nodes ask of groups themselves: past the gate, for no client may be sent there yet."""

from __future__ import annotations

from collections.abc import Callable

from comity.formats import resp
from comity.node.clients.command_info import HERE, LOG, READ, CommandInfo
from comity.node.clients.connection import CommandGroup, Connection
from comity.node.groups.base import GroupHandle
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import OVERLOADED
from comity.node.runtime.spans import ActiveSpan
from comity.replica import LINEARIZABLE
from comity.store.command_table import INTERNAL, TABLE

ROUTES = {name: CommandInfo(command) for name, command in {**TABLE, **INTERNAL}.items()}


def are_known(commands: list[list[bytes]]) -> bool:
    """Whether these are commands that bring keys, as far as their names and lengths say."""
    routes = [ROUTES.get(args[0]) for args in commands]
    return bool(routes) and all(
        route is not None and route.kind != HERE and route.least <= len(args) <= route.most
        for route, args in zip(routes, commands, strict=True)
    )


def asker(context: NodeContext, protocol: int = 2, trace: ActiveSpan | None = None) -> Connection:
    """A connection that is nobody's, for answers to this node itself. trace: of what it asks."""
    connection = Connection(-context.request(), "", resp.RequestParser(), context.now_ns)
    connection.importing, connection.protocol, connection.trace = True, protocol, trace
    return connection


def ask(
    served: GroupHandle, commands: list[list[bytes]], finish: Callable[[list[bytes]], None], protocol: int = 2
) -> None:
    """Have a group carry out commands, and be told the answers, or why it does nothing."""
    if error := bring(served, asker(served.context, protocol), commands, finish):
        finish([error])


def bring(
    served: GroupHandle,
    connection: Connection,
    commands: list[list[bytes]],
    finish: Callable[[list[bytes]], None] | None = None,
) -> bytes:
    """Have a group carry out commands that bring it keys. finish: given the answers. Why it cannot, b"" where
    it does: then it does nothing of it."""
    route = ROUTES[commands[0][0]]
    size = sum([len(word) for args in commands for word in args])
    now_ns = served.context.now_ns
    mode, level = (READ, connection.level or LINEARIZABLE) if route.kind == READ else (LOG, served.level)
    run = CommandGroup(connection, served, route, mode, level, commands, now_ns, size, len(commands), finish)
    if served.choosy:
        run.commands = []
        for args in commands:
            error = served.suits(run, ROUTES[args[0]], args)
            if error is OVERLOADED and run.commands:
                served.take(run)  # So many at once are enough.
                run = CommandGroup(connection, served, route, LOG, served.level, [], now_ns, size, 0, finish)
                error = served.suits(run, ROUTES[args[0]], args)
            if error is not None:
                return error
            run.commands.append(args)
            run.count = len(run.commands)
    served.take(run)
    return b""
