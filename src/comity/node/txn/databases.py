"""Finds the databases and groups of the commands in a transaction that spans databases."""

from __future__ import annotations

from collections.abc import Sequence

from comity.node.clients.command_info import LOCAL
from comity.node.clients.connection import Connection
from comity.node.dispatch.databases import Databases
from comity.node.groups.base import GroupHandle
from comity.node.groups.router import KeyRouter
from comity.node.txn.node_commands import QueuedCommands
from comity.store.commands.databases import names_database


def databases_of(databases: Databases, connection: Connection, commands: QueuedCommands) -> list[int]:
    """Return the database in which each queued command runs. A SELECT that will fail changes nothing."""
    found, selected, access = [], connection.database, databases.admission.access
    for info, args in commands:
        found.append(selected)
        if info.kind == LOCAL and info.name == "select":
            index = databases.parse_index(connection, args[1])
            denied = (
                connection.needs_acl_check and access.denial(connection, info, args, selected) is not None
            )
            if isinstance(index, int) and not denied:
                selected = index
    return found


def groups_of_flush(router: KeyRouter, database: int, name: bytes) -> dict[int, GroupHandle]:
    """Return the groups, by number, that FLUSHALL or FLUSHDB empties while `database` is selected."""
    if name == b"FLUSHALL":
        return {group.number: group for group in router.flushed_groups()}
    table = router.tables[database]
    return {group.number: group for group in table.default_owner.groups} if table.exists else {}


def groups_of_keyless_commands(
    router: KeyRouter,
    commands: QueuedCommands,
    databases: list[int],
    resolved: list[list[bytes] | bytes],
    watch_databases: list[int],
) -> dict[int, Sequence[GroupHandle]] | None:
    """Return the groups that each keyless command, such as DBSIZE or FLUSHDB, covers in a transaction that
    uses two-phase commit. The result is keyed by the command's position.

    Return None if such a command is not supported. It is supported only in a transaction that may span
    databases. A read must also cover just one group, because the replies of several groups are not merged.
    """
    keyless = [
        position
        for position, (info, _) in enumerate(commands)
        if info.all_shards and not isinstance(resolved[position], bytes)
    ]
    if not keyless:
        return {}
    flushes_several = len(router.tables) > 1 and any(commands[at][0].all_databases for at in keyless)
    may_leave_database = any(
        info.runs_script or (info.may_name_database and names_database(args, database))
        for (info, args), database in zip(commands, databases, strict=True)
    )
    if not (flushes_several or may_leave_database or len({*databases, *watch_databases}) > 1):
        return None
    found = {}
    for position in keyless:
        info, args = commands[position]
        groups = found[position] = router.tables[databases[position]].groups_covered(info, args)
        if len(groups) > 1 and not info.is_flush:
            return None
    return found
