"""Finds the first matches in the order of SORTBY.

Hits are ordered by a sort key and then by their own key. A sort key is a byte string that already has the
direction, and puts documents without a value last.
"""

from collections.abc import Iterator
from itertools import chain, filterfalse, islice
from operator import itemgetter

from comity.store.search import terms
from comity.store.search.effort import LOOKUP
from comity.store.search.extraction import SortValue
from comity.store.search.key_sets import KeySet, Listed, keys_in, lowest, tails, without
from comity.store.search.visibility import Visible
from comity.store.state.shard_index import Indexed

BACKWARD_ENTRIES = 32
"""The entries that a descending walk reads at a time."""
BYTES_PER_HELD_KEY = 64
"""A long sort value counts towards the limit on memory like one key for this many bytes."""

NO_VALUE = b"\1"
_INVERTED = bytes(range(255, -1, -1))
_number_prefix = itemgetter(slice(terms.NUMBER_PREFIX_BYTES))

Hit = tuple[bytes, bytes]
"""A sort key and a key."""


def sort_key(value: SortValue, is_descending: bool) -> bytes:
    """Return the sort key of a value."""
    if value is None:
        return NO_VALUE
    prefix = terms.text_prefix(0, value) if isinstance(value, bytes) else terms.number_prefix(0, value)
    ordered = prefix[terms.FIELD_BYTES :]
    return b"\0" + (ordered.translate(_INVERTED) if is_descending else ordered)


class FieldOrder:
    """Orders matches by one field."""

    def __init__(self, visible: Visible, field: int, is_descending: bool) -> None:
        self._visible, self._selector, self._effort = visible, visible.selector, visible.selector.effort
        self._field, self._is_descending = field, is_descending

    def sort_key_of(self, key: bytes, indexed: Indexed | None = None) -> bytes:
        """Return the sort key of a match."""
        return sort_key(self.value_of(key, indexed), self._is_descending)

    def value_of(self, key: bytes, indexed: Indexed | None = None) -> SortValue:
        """Return the value by which a match is sorted."""
        if (changed := self._visible.changed.get(key)) is not None:
            return changed.sort_values[self._field]
        value = (indexed or self._selector.record(key)).sort_values[self._field]
        if value is True:
            extracted = self._visible.extracted(key, has_stems=False)
            assert extracted is not None
            value = extracted.sort_values[self._field]
            self._effort.hold(len(value) // BYTES_PER_HELD_KEY if isinstance(value, bytes) else 0)
        return value

    def first(self, keys: KeySet, count: int) -> list[Hit]:
        """Return the first `count` matches."""
        changed = self._visible.changed
        keys = without(keys, Listed(changed), self._effort)
        hits = self._walked(keys, count) if keys else []
        if hits is None:
            unsorted = (
                (self.sort_key_of(key, indexed), key) for key, indexed in self._selector.records(keys)
            )
            hits = lowest(unsorted, count)
        if changed:
            hits = lowest(chain(hits, ((self.sort_key_of(key), key) for key in changed)), count)
        return hits

    def _walked(self, keys: KeySet, count: int) -> list[Hit] | None:
        """Read a field's numbers in order until `count` of them belong to matches. Return None if
        sorting all matches is, or turns out to be, cheaper.
        """
        selector, effort = self._selector, self._effort
        field = selector.index.definition.fields[self._field]
        budget = len(keys) * LOOKUP // 2
        entry_effort = 1 if isinstance(keys, Listed) else LOOKUP
        expected = count * (LOOKUP + entry_effort * len(selector.documents) // len(keys))
        if field.kind != "NUMERIC" or not field.is_searchable or expected > budget:
            return None
        effort.expect(expected)
        last_effort, hits = effort.spent + budget, []
        for entries in self._entries():
            for entry in entries:
                if (key := entry[terms.NUMBER_PREFIX_BYTES :]) not in keys:
                    continue
                # A document that has several numbers is sorted by its first.
                own = sort_key(terms.split_number(entry)[0], self._is_descending)
                if own == self.sort_key_of(key):
                    hits.append((own, key))
                    if len(hits) == count:
                        return hits
            if effort.spent > last_effort:
                return None
        placed = {key for _, key in hits}
        others = filterfalse(placed.__contains__, keys.first(count))
        return hits + [(NO_VALUE, key) for key in islice(others, count - len(hits))]

    def _entries(self) -> Iterator[list[bytes]]:
        """Yield the entries of the field in the direction of the sort, and equal numbers in key order."""
        tree, effort = self._selector.index.terms, self._effort
        start, stop = self._selector.positions(terms.field_span(self._field))
        if not self._is_descending:
            yield from tails(tree, start, stop, 0, effort)
            return
        while start < stop:
            entries = list(keys_in(tails(tree, max(start, stop - BACKWARD_ENTRIES), stop, 0, effort)))
            prefix = _number_prefix(entries[0])  # Its entries may begin earlier.
            if higher := [entry for entry in entries if not entry.startswith(prefix)]:
                yield sorted(higher, key=_number_prefix, reverse=True)
                stop -= len(higher)
            else:
                effort.spend(LOOKUP)
                first = tree.rank(prefix)
                yield from tails(tree, first, stop, 0, effort)
                stop = first
