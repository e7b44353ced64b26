"""Determines which commands a keyspace supports, and why it rejects the others."""

from __future__ import annotations

import msgspec

from comity.replica import LINEARIZABLE, KeyedProtocol, Protocol
from comity.store.command import Command
from comity.store.command_table import TABLE
from comity.store.leaderless.semantics import Semantics

KEY_BY_KEY = frozenset({"DEL", "UNLINK", "EXISTS", "TOUCH", "MGET", "MSET"})
"""Multi-key commands that can be executed as independent single-key commands."""

_ONE_KEY = "only one key at a time, because a multi-key command would not be atomic"
_EACH_KEY = "with several keys, the command runs separately for each key and is not atomic"
_NEEDS_SEVERAL_KEYS = "the command needs several keys, and this mode replicates each key independently"
_SCRIPTS = "scripts need a log-replicated keyspace (raft, chain or primary-backup)"
_TRANSACTIONS = "transactions need a log-replicated keyspace (raft, chain or primary-backup)"
_SET_THAT_READS = "SET with NX, XX, GET or KEEPTTL"
_CONDITIONAL_SET = "SET with NX or XX"


class CommandSupport(msgspec.Struct, frozen=True, kw_only=True):
    """The data commands of a keyspace, grouped by how well it supports them.

    `possible` has the names of the fully supported commands. `limited` (supported with a restriction) and
    `refused` (not supported) contain (reason, command names) pairs.
    """

    possible: tuple[str, ...]
    limited: tuple[tuple[str, tuple[str, ...]], ...]
    refused: tuple[tuple[str, tuple[str, ...]], ...]


def possible_commands(protocol: Protocol | KeyedProtocol, level: str) -> CommandSupport:
    """Classify every command that accesses keys, for a protocol at a consistency level."""
    names = [entry for entry in TABLE.values() if entry.first_key and "connection" not in entry.flags]
    if not isinstance(protocol, KeyedProtocol):
        return CommandSupport(
            possible=(*(entry.title for entry in names), "MULTI", "EXEC", "WATCH"), limited=(), refused=()
        )
    semantics = Semantics(protocol.semantics)
    possible: list[str] = []
    limited: dict[str, list[str]] = {}
    refused: dict[str, list[str]] = {}
    for entry in names:
        reason = _rejection_reason(semantics, protocol, entry)
        if reason is not None:
            refused.setdefault(reason, []).append(entry.title)
        elif entry.title in KEY_BY_KEY and level != LINEARIZABLE:
            limited.setdefault(_EACH_KEY, []).append(entry.title)
        elif entry.last_key != entry.first_key:
            limited.setdefault(_ONE_KEY, []).append(entry.title)
        else:
            possible.append(entry.title)
    conditions = _unsupported_set_options(semantics, protocol)
    if conditions is not None:
        name, reason = conditions
        refused.setdefault(reason, []).append(name)
    refused.setdefault(_TRANSACTIONS, []).extend(["MULTI", "EXEC", "WATCH"])
    return CommandSupport(
        possible=tuple(possible),
        limited=tuple((reason, tuple(titles)) for reason, titles in limited.items()),
        refused=tuple((reason, tuple(titles)) for reason, titles in refused.items()),
    )


def _rejection_reason(semantics: Semantics, protocol: KeyedProtocol, entry: Command) -> str | None:
    """Return why the simplest form of a command is rejected, or None if it is supported."""
    reason = semantics.rejection(protocol.atomic, [entry.name, b"key", b"value", b"value"])
    if reason is None and "script" in entry.flags:
        return _SCRIPTS
    if reason is None and _min_keys(entry) > 1:
        return _NEEDS_SEVERAL_KEYS
    if reason is not None:
        return reason
    return None


def _min_keys(entry: Command) -> int:
    """Return the minimum number of keys that a command takes."""
    if entry.numkeys_at:
        return 1 + (entry.first_key < entry.numkeys_at)
    if "streams" in entry.flags or entry.last_key == entry.first_key:
        return 1
    last = entry.last_key if entry.last_key > 0 else abs(entry.arity) + entry.last_key
    return len(range(entry.first_key, last + 1, entry.step))


def _unsupported_set_options(semantics: Semantics, protocol: KeyedProtocol) -> tuple[str, str] | None:
    """Return the SET options that the protocol cannot support and the reason, or None if it supports all."""
    if protocol.semantics == "lattice":
        return _CONDITIONAL_SET, (_rejection_reason(semantics, protocol, TABLE[b"SETNX"]) or "")
    reason = semantics.rejection(protocol.atomic, [b"SET", b"key", b"value", b"NX"])
    return None if reason is None else (_SET_THAT_READS, reason)
