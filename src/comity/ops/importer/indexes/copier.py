"""Reads the definitions of a server's search indexes, and gives them to the destination."""

from collections.abc import Callable, Iterable
from contextlib import suppress

import redis

from comity.formats import phrases
from comity.ops.importer.comity_source import existing_databases
from comity.ops.importer.indexes.server import Call, ServerIndexes, analysis_of
from comity.ops.importer.indexes.spec import UNLISTED, Indexes, IndexSpec, Name, index_label
from comity.ops.transfer.connection import is_error, is_unknown_command
from comity.ops.transfer.report import NO_DATABASE
from comity.ops.transfer.servers import SourceServers
from comity.ops.transfer.target import Target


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
    by_database: dict[int, dict[bytes, IndexSpec | str]] = {}
    for number in sorted({0, *databases}):
        if is_error(names := call(number, b"FT._LIST")):
            has_none = phrases.UNKNOWN_COMMAND in str(names).lower()
            return {} if has_none else {UNLISTED: str(names)}
        found = {name: _spec(ServerIndexes(call, number, is_comity), name) for name in names}
        if is_comity or found != by_database.get(0):  # Redis lists those of database 0 in every database.
            by_database[number] = found
    return {(number, name): each for number, found in by_database.items() for name, each in found.items()}


def _spec(server: ServerIndexes, name: bytes) -> IndexSpec | str:
    try:
        return server.read(name) or "it was dropped while it was being read"
    except redis.ResponseError as error:
        return str(error)


def _aliases(spec: IndexSpec | str | None) -> frozenset[bytes]:
    return (spec.aliases if isinstance(spec, IndexSpec) else None) or frozenset()


class IndexCopier:
    """Creates, replaces and drops the destination's indexes, and reports those that do not arrive."""

    def __init__(self, target: Target, *, owns_indexes: bool = False) -> None:
        """With `owns_indexes`, it also drops the indexes that never came from the source."""
        self.target, self._drops_others = target, owns_indexes
        self._copied: Indexes = {}
        self._failed: set[Name] = set()
        self._given_aliases: dict[Name, frozenset[bytes]] = {}
        """For a destination that cannot list its aliases."""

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
        aliases = {(name[0], alias) for name, each in wanted.items() for alias in _aliases(each)}
        for name in (*sorted(gone), *(name for name in wanted if wanted[name] != self._copied.get(name))):
            try:
                error = self._put(name, wanted.get(name), aliases)
            except redis.ResponseError as refusal:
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

    def conflict(self, indexes: Indexes) -> str:
        """Return what `copy` would replace in the destination, or ""."""
        target = self.target
        for name, spec in indexes.items():
            if isinstance(spec, str) or target.database_for(name[0]) is None:
                continue
            server = ServerIndexes(target.call, name[0], target.limits.is_comity)
            label = repr(index_label(name))[1:]
            with suppress(redis.ResponseError):  # `copy` fails at the same read.
                old = server.read(name[1])
                if old and not old.is_defined_like(spec, compares_analysis=target.limits.is_comity):
                    return f"the destination has another definition of {label}"
                if any(server.resolve(alias) not in (None, name[1]) for alias in _aliases(spec)):
                    return f"an alias of {label} means another index in the destination"
                if spec.aliases is not None and _aliases(old) - spec.aliases:
                    return f"the destination has more aliases of {label}"
        return ""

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

    def _put(self, name: Name, spec: IndexSpec | str | None, all_aliases: set[Name]) -> str:
        """Make one index match `spec`, or drop it if that is None. Return or raise the error, if any."""
        target, (database, index), is_comity = self.target, name, self.target.limits.is_comity
        if isinstance(spec, str):
            return spec
        if not is_comity and is_unknown_command(target.call(0, b"FT._LIST")):
            return "the destination has no search indexes, which need a module" if spec else ""
        if spec and is_comity:
            analysis_of(spec)  # An index that cannot be created must not replace another.
        if target.dry_run or name == UNLISTED:
            return ""
        server = ServerIndexes(target.call, database, is_comity)
        old = server.read(index)
        if spec is None:
            if old:
                server.drop(index)
            return ""
        aliases = _aliases(old) if spec.aliases is None else spec.aliases
        if old and not (
            old.is_defined_like(spec, compares_analysis=is_comity) or server.extend(index, old, spec)
        ):
            server.drop(index)
            old = None
        if old is None:
            server.create(index, spec)
        server.move_aliases(aliases - _aliases(old), index)
        for alias in sorted(_aliases(old).union(self._given_aliases.get(name, ())) - aliases):
            if (database, alias) not in all_aliases:  # Otherwise it moves, without a gap.
                server.delete_alias(alias)
        self._given_aliases[name] = _aliases(spec)
        return ""
