"""Blocks of stored records, which go from one group to another as the storage engine holds them.

A record is *portable* if it is the whole value: a string, or a hash, list, set or sorted set that has no rows
and no field TTLs. Other values are copied with `copy_commands`.
"""

import re
import struct
from collections.abc import Sequence
from operator import ge
from typing import Annotated, Any, Literal

import msgspec

from comity.store.compat.arguments import INTEGER_MAX
from comity.store.engines.layout import ABSENT, Cell
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext
from comity.store.values.balance import build
from comity.store.values.records import EXPIRES, STRING, plain_cells, split_record
from comity.store.values.rows import Rows, ValueRows
from comity.store.values.tree import Tree
from comity.store.values.value import KINDS, Kind, Value

LOAD = b"COMITY.LOAD"
MALFORMED = b"ERR malformed block of records"

Records = dict[bytes, bytes]
"""Portable records by key."""

_Items = Annotated[list[bytes], msgspec.Meta(min_length=1)]
_Scores = Annotated[list[float], msgspec.Meta(min_length=1)]
_Nothing = Annotated[list[bytes], msgspec.Meta(max_length=0)]


class _Inline(msgspec.Struct, array_like=True, gc=False):
    """What `Value.record` returns for a portable collection."""

    number: Literal[0]
    last: Literal[0]
    roots: Any
    facts: None
    held: int
    order: bytes = b""


class _Hash(_Inline):
    roots: tuple[tuple[_Items, _Items, None]]


class _List(_Inline):
    roots: tuple[tuple[_Nothing, _Items, None]]


class _Set(_Inline):
    roots: tuple[tuple[_Items, _Nothing, None]]


class _SortedSet(_Inline):
    roots: tuple[tuple[_Items, _Scores, None], tuple[_Items, _Nothing, None]]


_FORMS: dict[tuple[tuple[bool, ...], bool], type[_Inline]] = {
    ((True,), False): _Hash,
    ((True,), True): _List,
    ((False,), False): _Set,
    ((True, False), False): _SortedSet,
}
"""The form of a record, by which of its trees have values, and whether it is a sequence."""
_DECODERS = {
    kind.number: msgspec.msgpack.Decoder(_FORMS[kind.valued[: kind.first], kind.is_sequence])
    for kind in KINDS.values()
    if kind.is_portable
}
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[bytes]).decode


def _header_pattern(number: int) -> bytes:
    return rb"(?:\x%02x.{8}|\x%02x.{16})" % (number, number + EXPIRES)


_INLINE_PATTERN = rb"[\x95\x96]\x00\x00\x9%d"
"""The start of an `_Inline` in msgpack, given the number of its roots."""

is_portable = re.compile(
    b"|".join(
        [_header_pattern(STRING)]
        + [_header_pattern(number) + _INLINE_PATTERN % KINDS[number].first for number in _DECODERS]
    ),
    re.DOTALL,
).match
"""Returns a true value for a stored record that may be in a block."""


def load_command(keys: Sequence[bytes], records: Sequence[bytes]) -> list[bytes]:
    """Return the command that stores portable records under their keys, in a group that has a log."""
    return [LOAD, _encode(records), *keys]


def records_in(args: list[bytes]) -> list[bytes]:
    """Return the records of a `load_command`. Raise `CommandError` unless there is one for each key."""
    try:
        records = _decode(args[1])
    except msgspec.MsgspecError:
        raise CommandError(MALFORMED) from None
    if len(records) != len(args) - 2:
        raise CommandError(MALFORMED)
    return records


def decode_records(ctx: CommandContext, records: Sequence[bytes]) -> list[Cell]:
    """Return the cells of portable records, with the version `ctx.index`, for `load_cells`.

    Raise `CommandError`, and change nothing, if any has the wrong structure. The hashes and scores within
    tree keys are not computed again.
    """
    index = ctx.index
    cells = plain_cells(records, index)
    collections = []
    try:
        for at in [at for at, cell in enumerate(cells) if cell is ABSENT]:
            number, expires_ms, data = split_record(records[at])
            if expires_ms > INTEGER_MAX:
                raise CommandError(MALFORMED)
            if number != STRING:
                collections.append((at, KINDS[number], _checked(_DECODERS[number].decode(data))))
            cells[at] = data, index, expires_ms
    except msgspec.MsgspecError, struct.error, LookupError, RecursionError:
        raise CommandError(MALFORMED) from None
    for at, kind, found in collections:  # This may add rows, so it follows all checks.
        cells[at] = _built(kind, found, ctx.rows), index, cells[at][2]
    return cells


def _checked(found: _Inline) -> _Inline:
    count = len(found.roots[0][1] or found.roots[0][0])
    for keys, _, _ in found.roots:
        if keys and (len(keys) != count or any(map(ge, keys, keys[1:]))):
            raise CommandError(MALFORMED)
    return found


def _built(kind: Kind, found: _Inline, rows: Rows) -> Value:
    held = ValueRows(rows)
    trees: tuple[Tree, ...] = ()
    for keys, values, _ in found.roots:
        trees += (Tree(held, build(held, keys, values), bool(values), len(trees)),)
    return Value(kind, held, trees, None, rows.epoch, found.order)
