"""Decides which changes to keyspaces the dashboard offers to a user."""

from collections.abc import Iterable, Mapping
from typing import Any

from comity.security.rights import Permissions
from comity.store.command_table import TABLE

SUBCOMMANDS = ("ALTER", "LEAD", "DROP")
"""The subcommands of KEYSPACE that `assets/actions.js` sends."""


def permitted_actions(rights: Permissions, keyspaces: Iterable[Mapping[str, Any]]) -> dict[str, list[str]]:
    """Return the `SUBCOMMANDS` that a user may run, by the name of the keyspace."""
    command = TABLE[b"KEYSPACE"]

    def is_permitted(subcommand: str, keyspace: Mapping[str, Any]) -> bool:
        args = [command.name, subcommand.encode(), keyspace["name"].encode(errors="surrogateescape")]
        return not (
            rights.denial(command, args) or rights.keyspace_denial(command, args, keyspace["database"])
        )

    return {
        keyspace["name"]: [
            each for each in SUBCOMMANDS if rights.unrestricted or is_permitted(each, keyspace)
        ]
        for keyspace in keyspaces
    }
