"""The command names that ACL rules use, such as `get`, or `client|kill` for a subcommand."""

from comity.store.command import Command
from comity.store.command_table import TABLE
from comity.store.introspection.categories import CATEGORIES
from comity.store.search.definitions import UNSUPPORTED_COMMANDS

_ACL_ONLY_SUBCOMMANDS = {
    "memory": "doctor help malloc-stats purge stats usage",
    "object": "encoding freq help idletime refcount",
    "xgroup": "create createconsumer delconsumer destroy help setid",
    "xinfo": "consumers groups help stream",
}
"""Commands that are one entry in the command table but have subcommands in ACL rules."""

_UNIMPLEMENTED = """asking debug failover lolwut migrate pfdebug pfselftest readonly readwrite
restore-asking shutdown"""
UNIMPLEMENTED = frozenset(_UNIMPLEMENTED.split())
"""Redis commands that comity lacks. Rules copied from Redis may name them, without effect."""

_UNIMPLEMENTED_SUBCOMMANDS = {
    "client": "capa import-source",
    "cluster": """addslots addslotsrange bumpepoch cancelslotmigrations count-failure-reports delslots
        delslotsrange failover flushslot flushslots forget getslotmigrations links meet migrateslots migration
        replicas replicate reset saveconfig set-config-epoch setslot slaves slot-stats syncslots""",
    "commandlog": "get help len reset",
    "hotkeys": "get help reset start stop",
    "latency": "graph",
    "module": "load loadex unload",
    "script": "debug show",
}
_OTHER_UNIMPLEMENTED = """@array @cms @cuckoo @tdigest @timeseries @topk arcount ardel
ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop arring
arscan arseek arset clusterscan commandlog hotkeys trimslots vadd vcard vdim vemb vgetattr vinfo vismember
vlinks vrandmember vrange vrem vsetattr vsim xcfgset xidmprecord xnack"""
DROPPED_FROM_RULES = frozenset(_OTHER_UNIMPLEMENTED.split()).union(
    (f"{name}|{part}" for name, parts in _UNIMPLEMENTED_SUBCOMMANDS.items() for part in parts.split()),
    (name.decode().lower() for name in UNSUPPORTED_COMMANDS),
)
"""Further names of Redis and Valkey that comity lacks. A rule that names one is accepted but not stored,
because a node of the previous release could not read it.
"""


def _subcommand_names() -> dict[str, frozenset[str]]:
    found = {
        name: frozenset(f"{name}|{part}" for part in parts.split())
        for name, parts in _ACL_ONLY_SUBCOMMANDS.items()
    }
    for entry in TABLE.values():
        if entry.subcommands:
            found[entry.name.decode().lower()] = frozenset(
                part.name.decode().lower() for part in entry.subcommands
            )
    return found


SUBCOMMANDS = _subcommand_names()
"""The full ACL names of each container command's subcommands."""

COMMANDS = frozenset(entry.name.decode().lower() for entry in TABLE.values() if "internal" not in entry.flags)
ALL_ACL_NAMES = COMMANDS.union(*SUBCOMMANDS.values())
"""Every command and subcommand name that a rule can allow."""


def name_of(command: Command, args: list[bytes]) -> str:
    """Return the ACL name of a command invocation, including its subcommand if it has one."""
    name = command.name.decode().lower()
    parts = SUBCOMMANDS.get(name)
    if parts is None or len(args) < 2:
        return name
    whole = f"{name}|{args[1].decode('latin-1').lower()}"
    return whole if whole in parts else name


def with_subcommands(name: str) -> frozenset[str]:
    """Return a command's name together with the names of its subcommands."""
    return SUBCOMMANDS.get(name, frozenset()) | {name}


def commands_named_by(word: str) -> frozenset[str]:
    """Expand a word such as `get`, `client` or `@write` to command names; empty if it is unknown."""
    if word.startswith("@"):
        return commands_in_category(word[1:]) or (ALL_ACL_NAMES if word == "@all" else frozenset())
    return with_subcommands(word) if word in ALL_ACL_NAMES else frozenset()


def commands_in_category(category: str) -> frozenset[str] | None:
    """Return the command names in an ACL category, or None if the category does not exist."""
    if category not in CATEGORIES:
        return None
    return frozenset().union(*[with_subcommands(name) for name in CATEGORIES[category]])
