"""Reads and writes the search indexes in one database of a running server."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import redis

from comity.formats import phrases
from comity.formats.resp import as_mapping
from comity.ops.importer.indexes.info import create_arguments
from comity.ops.importer.indexes.spec import ANALYSIS, IndexSpec
from comity.ops.transfer.connection import is_error
from comity.store.errors import CommandError

Call = Callable[..., Any]
"""Takes a database and the words of a command, and returns the reply."""


class ServerIndexes:
    """Its methods raise `redis.ResponseError`. A command with an unknown outcome may be sent twice."""

    def __init__(self, call: Call, database: int, is_comity: bool = True) -> None:
        self._call, self._is_comity = partial(call, database), is_comity

    def read(self, name: bytes) -> IndexSpec | None:
        """Return the index whose own name this is, or None."""
        if (reply := self._info(name)) is None or (info := as_mapping(reply)).get(
            b"index_name", name
        ) != name:
            return None
        aliases = info.get(b"aliases", ()) if self._is_comity else self._call(b"FT.ALIASLIST", name)
        try:
            return IndexSpec(create_arguments(reply), None if is_error(aliases) else frozenset(aliases))
        except ValueError as error:
            raise redis.ResponseError(str(error)) from None

    def resolve(self, alias: bytes) -> bytes | None:
        """Return the name of the index that an alias means, or None."""
        return as_mapping(self._info(alias) or []).get(b"index_name")

    def create(self, name: bytes, spec: IndexSpec) -> None:
        """Create an index with its own analysis, whatever the server's setting, unless the name is taken."""
        send = partial(self._send, b"FT.CREATE", name, unless=phrases.DUPLICATE_INDEX)
        if self._is_comity:
            send(ANALYSIS, analysis_of(spec).encode(), *spec.comity_arguments)
        else:
            send(*spec.redis_arguments)

    def extend(self, name: bytes, old: IndexSpec, new: IndexSpec) -> bool:
        """Try to add the fields that are all that `old` lacks, and return whether that has worked."""
        kept, added = new.arguments[: len(old.arguments)], new.arguments[len(old.arguments) :]
        return kept == old.arguments and not is_error(
            self._call(b"FT.ALTER", name, b"SCHEMA", b"ADD", *added)
        )

    def drop(self, name: bytes) -> None:
        """Drop an index and its aliases, and keep its documents."""
        if is_error(reply := self._call(b"FT.DROPINDEX", name)) and self.read(name):
            raise reply

    def move_aliases(self, aliases: Iterable[bytes], name: bytes) -> None:
        """Point aliases at an index."""
        for alias in sorted(aliases):
            if is_error(self._call(b"FT.ALIASADD", alias, name)):  # Only this accepts the name of an index.
                self._send(b"FT.ALIASUPDATE", alias, name)

    def delete_alias(self, alias: bytes) -> None:
        """Delete an alias, if it exists."""
        self._send(b"FT.ALIASDEL", alias, unless=phrases.NO_ALIAS)

    def free_aliases(self, spec: IndexSpec) -> list[bytes]:
        """Return those of an index's aliases that mean nothing on this server."""
        return [alias for alias in spec.aliases or () if self.resolve(alias) is None]

    def restore(self, name: bytes, spec: IndexSpec) -> None:
        """Create an index and its free aliases. It is an error if another index has its name."""
        if (present := self.read(name)) and not present.is_defined_like(spec):
            raise redis.ResponseError("another index has its name")
        self.create(name, spec)
        self.move_aliases(self.free_aliases(spec), name)

    def _info(self, name: bytes) -> Any:
        if not is_error(reply := self._call(b"FT.INFO", name)):
            return reply
        if any(text in str(reply).lower() for text in phrases.NO_INDEX):
            return None
        raise reply

    def _send(self, *words: bytes, unless: str = "") -> None:
        if is_error(reply := self._call(*words)) and not (unless and unless in str(reply)):
            raise reply


def analysis_of(spec: IndexSpec) -> str:
    """Return the analysis of an index. Raise the `redis.ResponseError` with which comity would reject it."""
    try:
        return spec.parse().analysis
    except CommandError as error:
        raise redis.ResponseError(str(error).removeprefix("ERR ")) from None
