"""Reads the columns of a row from a document, with the types that Redis gives them."""

from collections.abc import Iterator, Sequence
from itertools import chain, repeat
from operator import ior

from comity.store.errors import LimitError
from comity.store.search.aggregation.batches import Column, Origin
from comity.store.search.aggregation.shortcuts import (
    HashFields,
    JsonMembers,
    Shortcut,
    SortValues,
    json_value,
)
from comity.store.search.expressions.values import Matches, Row, Value, as_number, items_of, size_of
from comity.store.search.hits import VISIT_EFFORT
from comity.store.search.options import over_limit
from comity.store.search.ordering import FieldOrder
from comity.store.search.sources import DIALECT_WITH_ALL_MATCHES, Source, source_of
from comity.store.search.visibility import Visible
from comity.store.types.json import paths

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
        self._shortcuts, self._others = self._divide_columns()

    def _divide_columns(self) -> tuple[list[tuple[Shortcut, list[Column]]], list[Column]]:
        """Return the shortcuts with their columns, and the columns that have none."""
        positions = {name: at for at, name in enumerate(self._fields)}
        indexed, direct, others = list[Column](), list[Column](), list[Column]()
        for column in self._columns:
            if self._is_sort_value(column):
                indexed.append(column)
            elif self._is_direct(column):
                direct.append(column)
            else:
                others.append(column)
        if all(map(self._is_copied_by_index, direct)):
            indexed, direct = indexed + direct, []
        shortcuts: list[tuple[Shortcut, list[Column]]] = []
        if indexed:
            fields = [(each.slot, positions[each.name]) for each in indexed]
            shortcuts.append((SortValues(self._visible, fields), indexed))
        if direct and self._definition.on == "HASH":
            names = [(each.slot, self._identifier(each), self._is_number(each)) for each in direct]
            shortcuts.append((HashFields(self._visible, names), direct))
        elif direct:
            members = [(each.slot, paths.parse(self._identifier(each)).steps) for each in direct]
            shortcuts.append((JsonMembers(self._visible, members), direct))
        return shortcuts, others

    def _is_sort_value(self, column: Column) -> bool:
        return column.origin is Origin.SORTABLE and not self._shows_all

    def _is_copied_by_index(self, column: Column) -> bool:
        """Return whether a field's sort value is just what the document has. The index drops the sign of a
        zero, and does not tell a JSON array from its first element.
        """
        field = self._fields.get(column.name)
        is_text = field is not None and field.kind in {"TAG", "TEXT"} and not field.sorts_in_lower_case
        return is_text and self._definition.on == "HASH"

    def _is_key(self, column: Column) -> bool:
        return column.name == KEY and KEY not in self._fields

    def _is_direct(self, column: Column) -> bool:
        """Return whether a column is a field of a hash, or at a JSON path that consists of names."""
        if column.origin is Origin.WHOLE or self._shows_all or self._is_key(column):
            return False
        if self._definition.on == "HASH":
            return True
        identifier = self._identifier(column)
        return identifier.startswith(b"$") and set(map(type, paths.parse(identifier).steps)) == {str}

    def _is_number(self, column: Column) -> bool:
        field = self._fields.get(column.name)
        return field is not None and field.kind == "NUMERIC" and column.origin is not Origin.STRING

    def _identifier(self, column: Column) -> bytes:
        field = self._fields.get(column.name)
        return field.identifier if field else column.name

    def rows(self, keys: Sequence[bytes]) -> Iterator[Row]:
        """Yield the values that each match has. Raise `LimitError` if a row is too large."""
        rows: Iterator[Row] | None = None
        for shortcut, columns in self._shortcuts:
            parts = self._completed(keys, shortcut.rows(keys), columns)
            rows = parts if rows is None else map(ior, rows, parts)
        if rows is None or self._others:
            parts = map(self._row, keys, repeat(self._others))
            rows = parts if rows is None else map(ior, rows, parts)
        return rows

    def _completed(
        self, keys: Sequence[bytes], rows: Iterator[Row | None], columns: list[Column]
    ) -> Iterator[Row]:
        """Yield the rows of a shortcut, and read those that it declines."""
        for key, row in zip(keys, rows, strict=True):
            yield self._row(key, columns) if row is None else row

    def _row(self, key: bytes, columns: Sequence[Column]) -> Row:
        row, size = Row(), 0
        for slot, value in self._values(key, columns):
            row[slot] = value
            check_size(self._visible, size := size + size_of(value))
        return row

    def _values(self, key: bytes, columns: Sequence[Column]) -> Iterator[tuple[int, Value]]:
        source = None
        for column in columns:
            found: Sequence[Value]
            if self._is_sort_value(column):
                found = self._sortable(key, column.name)
            elif self._is_key(column):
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
        field, identifier = self._fields.get(column.name), self._identifier(column)
        if self._definition.on == "HASH":
            found = source.select(identifier)
            return list(map(as_number, found)) if self._is_number(column) else found
        if not (field or identifier.startswith(b"$")) or not (found := source.select(identifier)):
            return ()
        if not self._shows_all:
            return (json_value(found[0]),)
        is_array = isinstance(found[0], list)
        firsts: Sequence[float | bytes | None]
        if column.origin is Origin.SORTABLE:
            firsts = self._sortable(key, column.name)
            if len(found) == 1 and not is_array:
                return firsts
        else:
            firsts = list(map(json_value, (found[0] if is_array else found)[:1]))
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
