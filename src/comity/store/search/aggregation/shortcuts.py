"""Quick ways to read the usual columns: from the index, and from documents that lie within their records.

Each reader gives all its values of a row, or declines the document, which `loading` then reads in general.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import chain, takewhile
from types import NoneType
from typing import Any, Protocol, TypedDict

import msgspec

from comity.store.limits import REPLY_BYTES_PER_SCANNED_KEY
from comity.store.search.effort import LOOKUP
from comity.store.search.expressions.values import Row, as_number
from comity.store.search.selection import DECODING_EFFORT, RECORD_BYTES_PER_EFFORT
from comity.store.search.visibility import Visible
from comity.store.state.shard_index import Indexed
from comity.store.types.elements import member_key
from comity.store.types.json import documents, stored
from comity.store.values.value import Leaf

COUNTED_BYTES = 64 << 10
"""Reading documents counts as effort in steps of this many bytes."""
LOOKUP_BYTES = LOOKUP * REPLY_BYTES_PER_SCANNED_KEY
"""Finding a document takes as much effort as decoding this many bytes."""
MAX_ROW_BYTES = 1 << 20
"""A document is declined if its row could be larger, since every column may name the same long value."""
MAX_DECODER_NAMES = 64
"""More members than this are not worth a decoder of their own."""

_SCALARS: dict[type, Callable[[Any], float | bytes | None]] = {
    str: str.encode,
    int: float,
    float: float,
    bool: float,
    NoneType: lambda _: None,
}


class Shortcut(Protocol):
    """Reads some columns of the matches of one search."""

    def rows(self, keys: Sequence[bytes]) -> Iterator[Row | None]:
        """Yield the values that each match has, or None to decline it."""


class _Sorted(Indexed):
    """Skips the words of a document."""

    values: msgspec.Raw  # type: ignore[assignment]


_decode_sorted = msgspec.msgpack.Decoder(_Sorted).decode


class SortValues:
    """Reads the values by which the index sorts. Keys that come in order share the search for their leaf."""

    def __init__(self, visible: Visible, fields: Sequence[tuple[int, int]]) -> None:
        """`fields` has each slot, with the position of its field."""
        self._visible, self._fields = visible, fields

    def rows(self, keys: Sequence[bytes]) -> Iterator[Row | None]:
        """See `Shortcut`."""
        changed, fields = self._visible.changed, self._fields
        for key, record in zip(keys, chain.from_iterable(self._records(keys)), strict=True):
            if record is None or key in changed:
                yield None
                continue
            sort_values = _decode_sorted(record).sort_values
            row: Row = {}
            for slot, field in fields:
                if (value := sort_values[field]) is True:
                    yield None
                    break
                if value is not None:
                    row[slot] = value
            else:
                yield row

    def _records(self, keys: Sequence[bytes]) -> Iterator[Sequence[bytes | None]]:
        """Yield the record of each key, those of one leaf together. An oversized document has none."""
        selector, start = self._visible.selector, 0
        while start < len(keys):
            leaf = next(selector.index.documents.leaves_between(keys[start], keys[start] + b"\0"))
            first = bisect_left(leaf.keys, keys[start])
            following = leaf.keys[first : first + len(keys) - start]
            if following and following == keys[start : start + len(following)]:
                records = leaf.values[first : first + len(following)]
            else:
                held = dict(zip(leaf.keys, leaf.values, strict=True))
                records = list(takewhile(bool, map(held.get, keys[start : start + len(held)]))) or [None]
            size = sum(map(len, filter(None, records)))
            selector.effort.spend(LOOKUP + DECODING_EFFORT * len(records) + size // RECORD_BYTES_PER_EFFORT)
            yield records
            start += len(records)


class HashFields:
    """Reads fields of small hashes whose fields never expire."""

    def __init__(self, visible: Visible, fields: Sequence[tuple[int, bytes, bool]]) -> None:
        """`fields` has each slot, with the name in the hash and whether it holds a number."""
        self._visible = visible
        self._fields = [(slot, member_key(name), is_number) for slot, name, is_number in fields]

    def rows(self, keys: Sequence[bytes]) -> Iterator[Row | None]:
        """See `Shortcut`."""
        for leaf in _leaves(self._visible, keys, len(self._fields)):
            if leaf is None:
                yield None
                continue
            places, values, _ = leaf
            row: Row = {}
            for slot, place, is_number in self._fields:
                at = bisect_left(places, place)
                if at < len(places) and places[at] == place:
                    row[slot] = as_number(values[at]) if is_number else values[at]
            yield row


class JsonMembers:
    """Reads the scalars at paths that consist of names. Other members of the root are skipped, not built."""

    def __init__(self, visible: Visible, members: Sequence[tuple[int, Sequence[str]]]) -> None:
        """`members` has each slot, with the names that lead to its value."""
        self._visible, self._members = visible, members
        outermost = frozenset([names[0] for _, names in members])
        self._decode = _decoder_of(outermost) if len(outermost) <= MAX_DECODER_NAMES else stored.decode

    def rows(self, keys: Sequence[bytes]) -> Iterator[Row | None]:
        """See `Shortcut`."""
        decode, members = self._decode, self._members
        for leaf in _leaves(self._visible, keys, len(members)):
            if leaf is None or len(pieces := leaf[1]) != 1 or not pieces[0].startswith(b"{"):
                yield None
                continue
            document = decode(pieces[0])
            row: Row = {}
            for slot, names in members:
                found = document
                for name in names:
                    if found.__class__ is not dict or name not in found:
                        break
                    found = found[name]
                else:
                    if (convert := _SCALARS.get(found.__class__)) is None:
                        yield None  # Its text may be long, and must count before the next is made.
                        break
                    row[slot] = convert(found)
            else:
                yield row


def _leaves(visible: Visible, keys: Sequence[bytes], columns: int) -> Iterator[Leaf | None]:
    """Yield the entries of each short document that lies within its record, and None for the others."""
    effort, size, max_bytes = visible.selector.effort, 0, MAX_ROW_BYTES // columns
    for leaf in visible.selector.ctx.only_leaves(keys):
        size += LOOKUP_BYTES + leaf[2] if leaf else LOOKUP_BYTES
        if size >= COUNTED_BYTES:
            effort.spend(size // REPLY_BYTES_PER_SCANNED_KEY)
            size = 0
        yield leaf if leaf and leaf[2] <= max_bytes else None


@lru_cache(maxsize=32)
def _decoder_of(names: frozenset[str]) -> Callable[[bytes], Any]:
    members = TypedDict("members", dict.fromkeys(names, Any), total=False)  # type: ignore[misc]
    return msgspec.json.Decoder(members).decode


def json_value(found: object) -> float | bytes | None:
    """Return a JSON value with the type that it has in a row."""
    return _SCALARS.get(found.__class__, documents.render)(found)
