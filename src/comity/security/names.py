"""The names by which rules know commands: `get`, and of sub-commands `client|kill`."""

from __future__ import annotations

from comity.store.categories import CATEGORIES
from comity.store.command import Command
from comity.store.command_table import TABLE

_WITHIN = {
    "memory": "doctor help malloc-stats purge stats usage",
    "object": "encoding freq help idletime refcount",
    "xgroup": "create createconsumer delconsumer destroy help setid",
    "xinfo": "consumers groups help stream",
}
"""Commands that the table has as one, and rules as several."""

_ELSEWHERE = """asking debug failover lolwut migrate move pfdebug pfselftest psync readonly readwrite replconf
replicaof restore-asking shutdown slaveof swapdb sync"""
ELSEWHERE = frozenset(_ELSEWHERE.split())
"""Redis's other commands: rules that come from a Redis may name them, and change nothing."""


def _parts() -> dict[str, frozenset[str]]:
    found = {name: frozenset(f"{name}|{part}" for part in parts.split()) for name, parts in _WITHIN.items()}
    for entry in TABLE.values():
        if entry.subcommands:
            found[entry.name.decode().lower()] = frozenset(
                part.name.decode().lower() for part in entry.subcommands
            )
    return found


PARTS = _parts()
"""Container -> the whole names of its sub-commands."""

COMMANDS = frozenset(entry.name.decode().lower() for entry in TABLE.values() if "internal" not in entry.flags)
ALL = COMMANDS.union(*PARTS.values())
"""Every name that can be allowed."""


def name_of(command: Command, args: list[bytes]) -> str:
    """The name of what is asked for: of the sub-command, where there is one."""
    name = command.name.decode().lower()
    parts = PARTS.get(name)
    if parts is None or len(args) < 2:
        return name
    whole = f"{name}|{args[1].decode('latin-1').lower()}"
    return whole if whole in parts else name


def within(name: str) -> frozenset[str]:
    """That name, and those of its sub-commands."""
    return PARTS.get(name, frozenset()) | {name}


def named_by(word: str) -> frozenset[str]:
    """The names that a word such as `get`, `client` or `@write` stands for; none for another."""
    if word.startswith("@"):
        return of_category(word[1:]) or (ALL if word == "@all" else frozenset())
    return within(word) if word in ALL else frozenset()


def of_category(category: str) -> frozenset[str] | None:
    """The names in a category; None where there is no such category."""
    if category not in CATEGORIES:
        return None
    return frozenset().union(*[within(name) for name in CATEGORIES[category]])
