"""What a command's keys say about the size of its reply, before it runs."""

from comity.node.clients.command_info import LOG, CommandInfo
from comity.node.groups.base import RemoteGroup
from comity.node.groups.routing_table import RoutingTable

WHOLE_VALUES = frozenset({"get", "mget", "getdel", "getex", "getset", "set"})
"""The commands whose replies are as large as their keys."""


def returns_one_element(info: CommandInfo, args: list[bytes]) -> bool:
    """Return whether a command that returns stored data returns only a small part of its key."""
    if info.name in WHOLE_VALUES:
        return False
    return len(args) == 2 if info.kind == LOG else "fast" in info.command.flags


def key_bytes(table: RoutingTable, key: bytes) -> int | None:
    """Return the approximate size of a key, or None if it is on another node or on a slow disk."""
    group = table.route_key(key)
    if isinstance(group, RemoteGroup) or group.is_cold(key):
        return None
    return group.key_size(key)
