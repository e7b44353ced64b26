"""Reads the definitions of a server's search indexes, and gives them to the destination."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import redis
from msgspec.structs import replace

from comity.formats.versions import REQUIRES_FINALIZE
from comity.keyspaces.indexes import DUPLICATE_INDEX
from comity.ops.importer.comity_source import existing_databases
from comity.ops.importer.indexes.info import create_arguments
from comity.ops.transfer.connection import is_error, is_unknown_command
from comity.ops.transfer.report import NO_DATABASE
from comity.ops.transfer.servers import SourceServers
from comity.ops.transfer.target import Target
from comity.store.errors import CommandError
from comity.store.search.definitions import parse_definition

Name = tuple[int, bytes]
"""The database of an index, and its name there."""
Indexes = dict[Name, tuple[bytes, ...] | str]
"""The arguments of FT.CREATE after each index's name, or why they are unknown."""
Call = Callable[..., Any]
"""Takes a database and the words of a command, and returns the reply."""

UNLISTED: Name = 0, b""
"""Stands for the indexes of a server that does not list them."""


def source_indexes(servers: SourceServers, is_selected: Callable[[int], bool] = lambda _: True) -> Indexes:
    """Return the indexes of a running source, in database 0 and in the selected databases."""
    entry = servers.masters[0]
    if servers.is_comity:
        numbers: Iterable[int] = existing_databases(servers.connection(entry).call(b"KEYSPACE", b"LIST"))
    else:
        numbers = servers.databases()
    numbers = filter(is_selected, numbers)
    return _read(lambda number, *words: servers.call(entry, number, words), numbers, servers.is_comity)


def _read(call: Call, databases: Iterable[int], is_comity: bool) -> Indexes:
    by_database: dict[int, dict[bytes, tuple[bytes, ...] | str]] = {}
    for number in sorted({0, *databases}):
        if is_error(names := call(number, b"FT._LIST")):
            has_none = "unknown command" in str(names).lower() or REQUIRES_FINALIZE in str(names)
            return {} if has_none else {UNLISTED: str(names)}
        found = {name: _definition(call(number, b"FT.INFO", name)) for name in names}
        if is_comity or found != by_database.get(0):  # Redis lists those of database 0 in every database.
            by_database[number] = found
    return {(number, name): each for number, found in by_database.items() for name, each in found.items()}


def _definition(info: Any) -> tuple[bytes, ...] | str:
    try:
        return str(info) if is_error(info) else create_arguments(info)
    except ValueError as error:
        return str(error)


def index_label(name: Name) -> bytes:
    """Return what messages call an index."""
    return b"search indexes" if name == UNLISTED else b"search index %b in database %d" % name[::-1]


def meaning(arguments: tuple[bytes, ...] | str) -> object:
    """Return what is equal for two definitions that differ only in their spelling."""
    if not isinstance(arguments, str):
        with suppress(CommandError):
            return replace(parse_definition(0, (b"FT.CREATE", b"", *arguments)), arguments=())
    return arguments


class IndexCopier:
    """Creates, replaces and drops the destination's indexes, and reports those that do not arrive."""

    def __init__(self, target: Target, *, owns_indexes: bool = False) -> None:
        """With `owns_indexes`, it also drops the indexes that never came from the source."""
        self.target, self._drops_others = target, owns_indexes
        self._copied: Indexes = {}
        self._failed: set[Name] = set()

    def copy(self, indexes: Indexes) -> int:
        """Bring the destination up to date, and return the number of indexes that it has changed."""
        target = self.target
        wanted = {
            name: each
            for name, each in indexes.items()
            if name == UNLISTED or target.database_for(name[0]) is not None
        }
        gone = set() if UNLISTED in wanted else {*self._copied, *self._failed, *self._others()} - {*wanted}
        changed = 0
        for name in (*sorted(gone), *(name for name in wanted if wanted[name] != self._copied.get(name))):
            try:
                error = self._put(name, wanted.get(name))
            except redis.ResponseError as refusal:  # The destination lacks the database.
                error = str(refusal)
            label = index_label(name)
            self._failed.discard(name)
            target.report.withdraw_rejection(NO_DATABASE, label)
            if error:
                self._failed.add(name)
                target.report.reject(NO_DATABASE, label, error)
            elif name in wanted:
                self._copied[name] = wanted[name]
            else:
                self._copied.pop(name, None)
            changed += not error
        return changed

    def forget(self, *, lists_again: bool = False) -> None:
        """Assume nothing about the destination's copies, so that the next `copy` compares them.

        With `lists_again`, it also looks for indexes that never came from the source, and drops them.
        """
        self._drops_others |= lists_again
        self._failed.update(self._copied)
        self._copied.clear()

    def _others(self) -> set[Name]:
        """Return the indexes that the destination had at first, if they are to be dropped."""
        if not self._drops_others:
            return set()
        target, self._drops_others = self.target, False
        numbers = set(target.key_databases())
        if target.limits.is_comity and not is_error(keyspaces := target.call(0, b"KEYSPACE", b"LIST")):
            numbers |= existing_databases(keyspaces)
        return _read(target.call, numbers, target.limits.is_comity).keys() - {UNLISTED}

    def _put(self, name: Name, arguments: tuple[bytes, ...] | str | None) -> str:
        """Make one index match its definition, or drop it if there is none. Return the error, if any."""
        target, (database, index) = self.target, name
        if isinstance(arguments, str):
            return arguments
        if arguments and not target.limits.is_comity and is_unknown_command(target.call(0, b"FT._LIST")):
            return "the destination has no search indexes, which need a module"
        if target.dry_run:
            return _objection(index, arguments) if arguments and target.limits.is_comity else ""
        if not is_error(info := target.call(database, b"FT.INFO", index)):
            if arguments and meaning(_definition(info)) == meaning(arguments):
                return ""
            reply = target.call(database, b"FT.DROPINDEX", index)
            if is_error(reply) and not is_error(target.call(database, b"FT.INFO", index)):
                return str(reply)
        elif arguments:
            if is_error(reply := target.call(database, b"FT._LIST")):
                return str(reply)
            if index in reply:
                return str(info)
        reply = target.call(database, b"FT.CREATE", index, *arguments) if arguments else None
        # A command with an unknown outcome is repeated.
        return str(reply) if is_error(reply) and DUPLICATE_INDEX not in str(reply) else ""


def _objection(name: bytes, arguments: tuple[bytes, ...]) -> str:
    try:
        parse_definition(0, (b"FT.CREATE", name, *arguments))
    except CommandError as error:
        return error.text.decode(errors="replace")
    return ""
