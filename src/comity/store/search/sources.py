"""Gives hashes and JSON documents the one interface that indexes and results need."""

from __future__ import annotations

from typing import Any, ClassVar, Protocol

from comity.store.search.definition import Definition
from comity.store.types import hashes
from comity.store.types.hashes.searchable import all_fields, field_value
from comity.store.values.value import Kind, Value


class Source(Protocol):
    """One stored value, as of a time in Unix milliseconds."""

    kind: ClassVar[Kind | None]

    def __init__(self, value: Value, now_ms: int) -> None: ...

    @classmethod
    def is_single(cls, identifier: bytes) -> bool:
        """Return whether an identifier selects at most one value. Raise `CommandError` if it is malformed."""

    def select(self, identifier: bytes) -> list[Any]:
        """Return the bytes in a hash field or the JSON values at a path. Raise `CommandError` at a limit."""

    def returned(self, identifier: bytes, dialect: int) -> list[bytes | None]:
        """Return what RETURN shows for a hash field or a path: one value or none."""

    def whole(self, dialect: int) -> list[tuple[bytes, bytes]]:
        """Return the content of a result without RETURN."""


class _Hash:
    kind: ClassVar[Kind | None] = hashes.DATA_TYPE.kind

    def __init__(self, value: Value, now_ms: int) -> None:
        self._value = value
        self._now_ms = now_ms

    @classmethod
    def is_single(cls, identifier: bytes) -> bool:
        return True

    def select(self, identifier: bytes) -> list[Any]:
        found = field_value(self._value, identifier, self._now_ms)
        return [] if found is None else [found]

    def returned(self, identifier: bytes, dialect: int) -> list[bytes | None]:
        return self.select(identifier)

    def whole(self, dialect: int) -> list[tuple[bytes, bytes]]:
        return all_fields(self._value, self._now_ms)


SOURCES: dict[str, type[Source]] = {"HASH": _Hash}
"""By `Definition.on`."""


def source_of(definition: Definition, value: Value, now_ms: int) -> Source:
    """Open a value of the type that an index covers."""
    return SOURCES[definition.on](value, now_ms)
