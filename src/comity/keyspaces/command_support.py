"""Determines which commands a keyspace supports, and why it rejects the others."""

from collections.abc import Sequence
from functools import cache

import msgspec

from comity.formats import phrases
from comity.keyspaces.options import is_external
from comity.protocols import load
from comity.replica import LINEARIZABLE, KeyedProtocol, Protocol
from comity.store.command import RANGE_SCAN_TIP, Command
from comity.store.command_table import TABLE, keys_of
from comity.store.commands.excerpts import FETCH
from comity.store.commands.sorting import key_patterns
from comity.store.crdt import commands as crdt_commands
from comity.store.types.write_options import READING_SET_OPTIONS

KEY_BY_KEY = frozenset({"DEL", "UNLINK", "EXISTS", "TOUCH", "MGET", "MSET"})
"""Multi-key commands that can be executed as independent single-key commands."""

_SPLIT_AMONG_SHARDS = (KEY_BY_KEY - {"MSET"}) | {"JSON.MGET"}
"""Multi-key commands that a sharded keyspace splits before a replica sees them."""

_OVERWRITES = frozenset({b"SET", b"SETEX", b"PSETEX", b"MSET", b"DEL", b"UNLINK"})
"""Commands that can change a key regardless of its value. Only these writes are safe without atomic
read-modify-write, and SET only without a condition, GET or KEEPTTL.
"""
_RECOMMENDABLE_MODES = ("raft", "paxos", "chain", "primary-backup")
"""The modes that lose no concurrent update, and need no charter or external backend."""

_ONE_KEY = "only one key at a time, because a multi-key command would not be atomic"
_EACH_KEY = "with several keys, the command runs separately for each key and is not atomic"
_EACH_KEY_IF_SHARDED = f"only one key at a time, unless the keyspace has several shards; then, {_EACH_KEY}"
_EACH_KEY_IN_ONE_SHARD = f"{_EACH_KEY}; the keys must be in one shard"
_SEVERAL_KEYS = "it accesses several keys, and this mode replicates each key separately"
_READ_MODIFY_WRITE = "it depends on the current value, so one of two concurrent updates would be lost"

_OPTIONS = {
    b"SET": ("NX", "XX", "IFEQ", "IFNE", "IFDEQ", "IFDNE", "GET", "KEEPTTL"),
    b"ZADD": ("NX", "XX", "GT", "LT", "INCR"),
    b"GEOADD": ("NX", "XX"),
    b"COPY": ("DB",),
}
"""The options for which a mode may reject a command that it otherwise supports."""


class CommandSupport(msgspec.Struct, frozen=True, kw_only=True):
    """The data commands of a keyspace, grouped by how well it supports them.

    `possible` has the names of the fully supported commands. `limited` (supported with a restriction) and
    `refused` (not supported) contain (reason, command names) pairs.
    """

    possible: tuple[str, ...]
    limited: tuple[tuple[str, tuple[str, ...]], ...]
    refused: tuple[tuple[str, tuple[str, ...]], ...]


def possible_commands(protocol: Protocol | KeyedProtocol, level: str, lack: str = "") -> CommandSupport:
    """Classify every command that accesses keys, for a protocol at a consistency level. `lack` is the reason
    why a keyspace in an external backend has no transactions, if it has none.
    """
    names = [entry for entry in TABLE.values() if entry.first_key and "connection" not in entry.flags]
    if not isinstance(protocol, KeyedProtocol):
        return CommandSupport(
            possible=(*(entry.title for entry in names), "MULTI", "EXEC", "WATCH"), limited=(), refused=()
        )
    possible: list[str] = []
    limited: dict[str, list[str]] = {}
    refused: dict[str, list[str]] = {}

    def reason_of(entry: Command, args: list[bytes]) -> str:
        is_lacking = lack and needs_transaction(level, entry, args)
        return rejection(protocol, level, entry, args) or (lack if is_lacking else "")

    for entry in names:
        if reason := reason_of(entry, _simplest_call(entry)):
            refused.setdefault(reason, []).append(entry.title)
            continue
        is_split = entry.title in _SPLIT_AMONG_SHARDS
        if is_external(protocol) and not lack and (level == LINEARIZABLE or entry.title not in KEY_BY_KEY):
            possible.append(entry.title)
        elif entry.title in KEY_BY_KEY and level != LINEARIZABLE:
            limited.setdefault(_EACH_KEY if is_split else _EACH_KEY_IN_ONE_SHARD, []).append(entry.title)
        elif entry.last_key != entry.first_key or entry.flags & {"stores", "reads_any_key"}:
            limited.setdefault(_EACH_KEY_IF_SHARDED if is_split else _ONE_KEY, []).append(entry.title)
        else:
            possible.append(entry.title)
        for reason, options in _rejected_options(protocol, level, entry).items():
            refused.setdefault(reason, []).append(f"{entry.title} with {_either(options)}")
    for name in (b"MULTI", b"EXEC", b"WATCH"):
        if reason := reason_of(TABLE[name], [name]):
            refused.setdefault(reason, []).append(name.decode())
        else:
            possible.append(name.decode())
    return CommandSupport(
        possible=tuple(possible),
        limited=tuple((reason, tuple(titles)) for reason, titles in limited.items()),
        refused=tuple((reason, tuple(titles)) for reason, titles in refused.items()),
    )


def rejection(protocol: KeyedProtocol, level: str, command: Command, args: list[bytes]) -> str | None:
    """Return why a leaderless mode rejects a call at a consistency level, and which modes accept it. Return
    None if the call is supported.
    """
    if (found := _reason(protocol, level, command, args)) is None:
        return None
    modes = [
        each.name
        for each in _recommendable()
        if not isinstance(each, KeyedProtocol) or _reason(each, LINEARIZABLE, command, args) is None
    ]
    reason, instead = found
    return f"{reason}; {instead and instead + ', or '}use a {_either(modes)} keyspace"


def needs_transaction(level: str, command: Command, args: list[bytes]) -> bool:
    """Return whether a call is more than independent operations on single keys."""
    flags = command.flags
    if _feature_of_logs(command) or command.name == FETCH:
        return True
    if "reads_any_key" in flags and key_patterns(args):
        return True
    count = len(keys_of(command, args))
    return count != 1 and not (count and "per_key" in flags and level != LINEARIZABLE)


def _reason(
    protocol: KeyedProtocol, level: str, command: Command, args: list[bytes]
) -> tuple[str, str] | None:
    """Return why a call is rejected and what to do instead in the same mode, which may be empty, or None."""
    flags = command.flags
    if "needs_log" in flags:
        feature = "a revisioned map" if command.group == "revmap" else "a lease that outlasts an outage"
        return f"{feature} {phrases.NEEDS_LOG}", ""
    if is_external(protocol):
        if command.tips == (RANGE_SCAN_TIP,):
            return "storing keys in order needs a log", ""
        if "names_database" in flags and (command.name != b"COPY" or b"DB" in map(bytes.upper, args[3:])):
            return "it accesses another database", ""
        has_no_key = not (command.first_key or _feature_of_logs(command) or "internal" in flags)
        return ("it has no key argument", "") if has_no_key and not keys_of(command, args) else None
    if feature := _feature_of_logs(command):
        return f"{feature} {phrases.NEEDS_LOG}", ""
    if protocol.semantics == "lattice":
        if found := crdt_commands.rejection(command.name, args):
            return found
    elif command.first_key and "write" in flags and not (protocol.atomic or _overwrites(command, args)):
        return _READ_MODIFY_WRITE, ""
    if "names_database" in flags or ("reads_any_key" in flags and key_patterns(args)):
        return _SEVERAL_KEYS, ""
    if (count := len(keys_of(command, args))) <= 1:
        return None if count else ("it has no key argument", "")
    if "per_key" not in flags:
        return _SEVERAL_KEYS, ""
    if level == LINEARIZABLE:
        return "it would not be atomic on several keys", "send one command per key"
    return None


def _feature_of_logs(command: Command) -> str:
    """Name the feature of log-replicated modes that a command belongs to, or return ""."""
    if "script" in command.flags:
        return "a script"
    if command.group == "transactions":
        return "a transaction"
    if command.name == b"CLIENT":
        return phrases.CLIENT_ONCE
    return "storing keys in order" if command.tips == (RANGE_SCAN_TIP,) else ""


def _overwrites(command: Command, args: list[bytes]) -> bool:
    if command.name == b"SET":
        return READING_SET_OPTIONS.isdisjoint(map(bytes.upper, args[3:]))
    return command.name in _OVERWRITES


@cache
def _recommendable() -> tuple[Protocol | KeyedProtocol, ...]:
    return tuple(map(load().__getitem__, _RECOMMENDABLE_MODES))


def _simplest_call(command: Command) -> list[bytes]:
    """Return a call without options and with as few keys as possible, but at least one."""
    args = [command.name, *[b"1"] * max(abs(command.arity) - 1, command.first_key)]
    if "streams" in command.flags:
        args[-3] = b"STREAMS"
    return args


def _rejected_options(protocol: KeyedProtocol, level: str, command: Command) -> dict[str, list[str]]:
    """Return the options with which a supported command is rejected, by reason."""
    found: dict[str, list[str]] = {}
    for option in _OPTIONS.get(command.name, ()):
        args = _simplest_call(command)
        args.insert(3 if command.name in (b"SET", b"COPY") else 2, option.encode())
        if reason := rejection(protocol, level, command, args):
            found.setdefault(reason, []).append(option)
    return found


def _either(words: Sequence[str]) -> str:
    return " or ".join(filter(None, (", ".join(words[:-1]), words[-1])))
