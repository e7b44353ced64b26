"""Redis ACL categories, such as @read and @dangerous."""

from collections.abc import Mapping
from types import MappingProxyType

from comity.store.command import Command
from comity.store.command_table import TABLE
from comity.store.types.registry import TYPES

_CATEGORY_BY_GROUP = {group.name: group.acl_category for each in TYPES for group in each.groups}
_CATEGORY_BY_GROUP["search"] = "search"


def categories_of(entry: Command) -> list[str]:
    """Return the ACL categories of a command or subcommand."""
    flags = entry.flags
    data = "write" in flags or "readonly" in flags
    chosen = {
        "keyspace": data and entry.group in ("generic", "server"),
        "read": "readonly" in flags and "script" not in flags,
        "write": "write" in flags,
        _CATEGORY_BY_GROUP.get(entry.group, ""): entry.group in _CATEGORY_BY_GROUP,
        "admin": "admin" in flags,
        "fast": "fast" in flags,
        "slow": "fast" not in flags,
        "dangerous": "dangerous" in flags,
        "connection": (entry.group == "connection" and entry.name != b"CLIENT")
        or entry.name.startswith(b"COMMAND"),
        "transaction": entry.group == "transactions",
        "blocking": "blocking" in flags,
        "scripting": entry.group == "scripting" and not entry.subcommands,
        "pubsub": entry.group == "pubsub" and "pubsub" in flags,
    }
    return [category for category, is_one in chosen.items() if is_one]


def _commands_by_category() -> dict[str, tuple[str, ...]]:
    names = ["keyspace", "read", "write", *_CATEGORY_BY_GROUP.values()]
    names += ["pubsub", "admin", "fast", "slow", "blocking", "dangerous", "connection", "transaction"]
    found: dict[str, list[str]] = {name: [] for name in (*names, "scripting")}
    for entry in TABLE.values():
        if "internal" not in entry.flags:
            for each in (entry, *entry.subcommands):
                for category in categories_of(each):
                    found[category].append(each.name.decode().lower())
    return {name: tuple(commands) for name, commands in found.items()}


CATEGORIES: Mapping[str, tuple[str, ...]] = MappingProxyType(_commands_by_category())
"""The command names in each ACL category. Subcommands are written as `client|list`."""
