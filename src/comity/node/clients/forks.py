"""Forks: internal connections that run the parts of a client's request, with that client's settings."""

from collections.abc import Collection

import msgspec

from comity.node.clients.client_state import Input, Tracing
from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import UNUSED_PARSER, Connection
from comity.node.clients.multi import Multi


def fork_of(connection: Connection, number: int, now_ns: int) -> Connection:
    """Return an internal connection that runs a part of this client's request, with the same settings."""
    return Connection(
        number,
        connection.address,
        Input(UNUSED_PARSER),
        now_ns,
        is_subrequest=True,
        protocol=connection.protocol,
        database=connection.database,
        login=msgspec.structs.replace(connection.login, follower=""),
        session=connection.session.fork(),
        multi=Multi(watches=connection.multi.watches.copy()),
        tracing=Tracing(connection.tracing.span),
        has_waited=connection.has_waited,
        dependents=lambda: [connection],
        is_uncounted=True,
        is_own=connection.is_own,
    )


def fork_pipeline(
    connection: Connection,
    number: int,
    now_ns: int,
    commands: list[tuple[CommandInfo, list[bytes]]],
    lockable_groups: frozenset[int],
    needs_only_order: bool,
) -> Connection:
    """Return a tentative fork whose next command is the EXEC of a transaction with `commands`."""
    fork = fork_of(connection, number, now_ns)
    fork.is_tentative, fork.lockable_groups, fork.needs_only_order = True, lockable_groups, needs_only_order
    fork.login, fork.options = connection.login, connection.options
    fork.multi.reopen(commands, {})
    fork.enqueue([[b"EXEC"]], 0)
    return fork


def pin(connection: Connection, group_key: int) -> None:
    """Keep a fork's commands from being rerouted to another group."""
    connection.proxied_group = group_key


def act_for_node(connection: Connection, levels: Collection[str]) -> None:
    """Let a fork run the steps of a command that is already permitted, in a group that has `levels`."""
    connection.login.needs_acl_check = False
    if connection.session.level not in levels:
        connection.session.level = ""


def hold_for(connection: Connection, client: Connection) -> None:
    """Set `is_held_for_client`, and follow the changes of the client's permissions."""
    connection.is_held_for_client, connection.login = True, client.login
