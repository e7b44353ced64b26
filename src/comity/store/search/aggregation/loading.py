"""Reads the columns of a row from a document, with the types that Redis gives them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain

from comity.store.errors import LimitError
from comity.store.search.aggregation.batches import Column, Origin
from comity.store.search.expressions.values import Matches, Value, as_number, items_of
from comity.store.search.hits import VISIT_EFFORT
from comity.store.search.options import over_limit
from comity.store.search.ordering import FieldOrder
from comity.store.search.sources import DIALECT_WITH_ALL_MATCHES, Source, source_of
from comity.store.search.visibility import Visible
from comity.store.types.json import documents

KEY = b"__key"
MAX_WHOLE_FIELDS = 100_000
"""A node decodes a row without a pause."""


class Loader:
    """Reads the columns that come from documents, for matches of one search."""

    def __init__(self, visible: Visible, columns: Sequence[Column], dialect: int) -> None:
        self._visible, self._dialect = visible, dialect
        self._definition, self._effort = visible.selector.index.definition, visible.selector.effort
        self._columns = [each for each in columns if each.origin not in (Origin.DISTANCE, Origin.SCORE)]
        self._fields = {field.name: field for field in self._definition.fields}
        self._orders = {name: FieldOrder(visible, at, False) for at, name in enumerate(self._fields)}
        self._shows_all = self._definition.on == "JSON" and dialect >= DIALECT_WITH_ALL_MATCHES

    def values(self, key: bytes) -> Iterator[tuple[int, Value]]:
        """Yield the slots and values that a match has."""
        source = None
        for column in self._columns:
            found: Sequence[Value]
            if column.origin is Origin.SORTABLE and not self._shows_all:
                found = self._sortable(key, column.name)
            elif column.name == KEY and KEY not in self._fields:
                found = (key,)
            else:
                source = source or self._open(key)
                visits = source.visits
                found = self._read(key, source, column)
                self._effort.spend(VISIT_EFFORT * (1 + source.visits - visits))
            for value in found:
                yield column.slot, value

    def _open(self, key: bytes) -> Source:
        value = self._visible.value(key)
        assert value is not None
        return source_of(self._definition, value, self._visible.selector.ctx.now_ms)

    def _sortable(self, key: bytes, name: bytes) -> Sequence[float | bytes]:
        value = self._orders[name].value_of(key)
        return () if value is None else (value,)

    def _read(self, key: bytes, source: Source, column: Column) -> Sequence[Value]:
        """Return one value or none."""
        if column.origin is Origin.WHOLE:
            return (self._whole(key, source),)
        field = self._fields.get(column.name)
        identifier = field.identifier if field else column.name
        if self._definition.on == "HASH":
            found = source.select(identifier)
            is_number = field and field.kind == "NUMERIC" and column.origin is not Origin.STRING
            return list(map(as_number, found)) if is_number else found
        if not (field or identifier.startswith(b"$")) or not (found := source.select(identifier)):
            return ()
        if not self._shows_all:
            return (_scalar(found[0]),)
        is_array = isinstance(found[0], list)
        firsts: Sequence[float | bytes | None]
        if column.origin is Origin.SORTABLE:
            firsts = self._sortable(key, column.name)
            if len(found) == 1 and not is_array:
                return firsts
        else:
            firsts = list(map(_scalar, (found[0] if is_array else found)[:1]))
        texts = source.returned(identifier, self._dialect)
        return [Matches(first, text) for first in firsts for text in texts if text]

    def _whole(self, key: bytes, source: Source) -> Value:
        value = self._visible.value(key)
        assert value is not None
        if len(value.trees[0]) > MAX_WHOLE_FIELDS:
            raise over_limit(b"the number of fields that LOAD * reads from a hash", MAX_WHOLE_FIELDS)
        check_size(self._visible, value.rows.content_bytes)
        self._effort.spend(VISIT_EFFORT * len(value.trees[0]))
        return items_of(list(chain.from_iterable(source.whole(self._dialect))))


def check_size(visible: Visible, size: int) -> None:
    """Raise `LimitError` if this size exceeds the limit on the reply of a shard."""
    if size > (limit := visible.selector.ctx.limits.answer_bytes):
        raise LimitError(b"ERR the rows of one shard exceed %d bytes: LOAD less" % limit)


def _scalar(found: object) -> float | bytes | None:
    if isinstance(found, str):
        return found.encode()
    if isinstance(found, int | float):
        return float(found)
    return None if found is None else documents.render(found)
