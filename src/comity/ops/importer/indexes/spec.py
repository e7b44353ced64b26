"""A search index as the tools carry it from one server to another."""

from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from comity.keyspaces import databases, indexes
from comity.keyspaces.catalogue import Catalogue
from comity.store.errors import CommandError
from comity.store.search.definitions import Definition, parse_definition

ANALYSIS = b"ANALYSIS"


class IndexSpec(NamedTuple):
    """What another server needs to have the same index."""

    arguments: tuple[bytes, ...]
    """As in `Definition.arguments`."""
    aliases: frozenset[bytes] | None = None
    """None if the server cannot list them."""

    @property
    def without_analysis(self) -> tuple[bytes, ...]:
        """The arguments without the option that only comity has."""
        return _without_leading(ANALYSIS, self.arguments)

    @property
    def redis_arguments(self) -> tuple[bytes, ...]:
        """The arguments for Redis. A copy there is not TEMPORARY, because the source decides when it ends."""
        return _without_leading(b"ONIDLE", _without_leading(b"TEMPORARY", self.without_analysis))

    @property
    def comity_arguments(self) -> tuple[bytes, ...]:
        """`without_analysis`, but with ONIDLE for any TEMPORARY index, whose default is to delete."""
        words = self.without_analysis
        is_implied = words[:1] == (b"TEMPORARY",) and words[2:3] != (b"ONIDLE",)
        return (*words[:2], b"ONIDLE", b"KEEP", *words[2:]) if is_implied else words

    def parse(self) -> Definition:
        """Return the definition without a name, or raise `CommandError`."""
        return parse_definition(0, (b"FT.CREATE", b"", *self.arguments))

    def is_defined_like(self, other: IndexSpec, *, compares_analysis: bool = True) -> bool:
        """Return whether two definitions differ at most in their spelling."""
        return self._meaning(compares_analysis) == other._meaning(compares_analysis)

    def _meaning(self, keeps_analysis: bool) -> object:
        spec = self if keeps_analysis else IndexSpec((ANALYSIS, b"redis", *self.redis_arguments))
        with suppress(CommandError):
            found = spec.parse()
            # Redis also reports UNF where it is implied.
            fields = [
                replace(each, reported_flags={*each.reported_flags} - {b"UNF"}) for each in found.fields
            ]
            return replace(found, fields=fields, arguments=())
        return spec.arguments


def _without_leading(option: bytes, arguments: tuple[bytes, ...]) -> tuple[bytes, ...]:
    return arguments[2:] if arguments[:1] == (option,) else arguments


Name = tuple[int, bytes]
"""The database of an index, and its name there."""
Indexes = dict[Name, IndexSpec | str]
"""Each index, or why its definition is unknown."""

UNLISTED: Name = 0, b""
"""Stands for the indexes of a server that does not list them."""


def index_label(name: Name) -> bytes:
    """Return what messages call an index."""
    return b"search indexes" if name == UNLISTED else b"search index %b in database %d" % name[::-1]


def specs_of(catalogue: Catalogue, definitions: Collection[Definition]) -> dict[bytes, IndexSpec]:
    """Return some indexes of one database by name."""
    return {
        each.name: IndexSpec(each.arguments, frozenset(indexes.names_of(catalogue, each).aliases))
        for each in definitions
    }


def indexes_in(catalogue: Catalogue) -> Indexes:
    """Return all indexes of a cluster."""
    return {
        (databases.database_of(catalogue, home), name): spec
        for home, definitions in (catalogue.indexes or {}).items()
        for name, spec in specs_of(catalogue, definitions).items()
    }
