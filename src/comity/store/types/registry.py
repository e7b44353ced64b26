"""The data types. Code outside their packages finds a type here, and never tests which one it has."""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

from comity.formats.errors import FormatError
from comity.store.engines.layout import VALUE, Cell
from comity.store.rdb.files import MILLISECONDS
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.payloads import FOOTER_BYTES, flavor_of_payload
from comity.store.rdb.reading import Reader
from comity.store.rdb.skipping import MODULE, module_name
from comity.store.rdb.writing import string
from comity.store.state.context import CommandContext
from comity.store.types import (
    bloom_filters,
    hashes,
    json,
    lists,
    revisioned,
    sets,
    sorted_sets,
    streams,
    strings,
)
from comity.store.types.data_type import DataType, Digest, RdbCodec, RdbType, Words
from comity.store.types.digests import sum_of
from comity.store.values.value import KINDS

TYPES = tuple(
    package.DATA_TYPE
    for package in (strings, hashes, lists, sets, sorted_sets, streams, bloom_filters, json, revisioned)
)

TYPE_BY_KIND: dict[Any, DataType] = {each.kind: each for each in TYPES}
TYPE_BY_KIND |= {kind: strings.DATA_TYPE for kind in KINDS.values() if kind.is_string}
TYPE_BY_NAME: dict[str, DataType] = {each.name: each for each in TYPES}
TYPE_BY_GROUP: dict[str, DataType] = {group.name: each for each in TYPES for group in each.groups}
TYPE_BY_COMMAND: dict[bytes, DataType] = {entry.name: each for each in TYPES for entry in each.commands}

_CODECS = {rdb_type: (each, codec) for each in TYPES for rdb_type, codec in each.rdb_codecs.items()}


def type_of(data: Any) -> DataType:
    """Return the type of a stored value. Raise `KeyError` if its `Kind` is not registered."""
    return TYPE_BY_KIND[None if data.__class__ is bytes else data.kind]


def put_copy(ctx: CommandContext, key: bytes, data: Any, expires_ms: int) -> None:
    """Store a value that comes from another key or from a payload."""
    old = ctx.cell(key) if type_of(data).copying.on_arrival else None
    ctx.put(key, data, expires_ms)
    note_arrival(ctx, key, data, old)


def note_arrival(ctx: CommandContext, key: bytes, data: Any, old: Cell | None) -> None:
    """Call `Copying.on_arrival` for a value that has replaced the record `old`, unless it has expired."""
    if (on_arrival := type_of(data).copying.on_arrival) and ctx.cell(key) is not None:
        on_arrival(ctx, key, old and old[VALUE])


def find_codec(number: int, flavor: Flavor, module: str) -> tuple[DataType, RdbCodec] | None:
    """Return the data type and the codec of an RDB type, or None if comity does not have it."""
    return _CODECS.get(RdbType(number, None, module)) or _CODECS.get(RdbType(number, flavor, module))


def open_payload(payload: bytes) -> tuple[DataType, RdbCodec, Reader]:
    """Return the data type and the codec of a DUMP payload, and a reader of its value, or raise
    `FormatError`. The checksum is not verified.
    """
    value = payload[1:-FOOTER_BYTES]
    module = module_name(Reader(value).number()) if payload[0] == MODULE else ""
    if (found := find_codec(payload[0], flavor_of_payload(payload), module)) is None:
        raise FormatError(f"unsupported RDB value type {payload[0]}")
    return *found, Reader(value)


def type_created_by(first: Words) -> DataType:
    """Return the data type of a value, given the first command of a codec or a source reader."""
    return open_payload(first[3])[0] if first[0] == b"RESTORE" else TYPE_BY_COMMAND[first[0]]


def digest_of(commands: Iterable[Words]) -> Digest | None:
    """Digest the type and the value that the commands of a codec or a source reader create, if they do."""
    rest = iter(commands)
    if (first := next(rest, None)) is None:
        return None
    data_type = type_created_by(first)
    found = data_type.copying.digest(chain([first], rest))
    return found._replace(value=found.value + sum_of([data_type.name]))


def key_pieces(ctx: CommandContext, key: bytes, cell: Cell, flavor: Flavor) -> Iterator[bytes]:
    """Encode the expiry time, type, name and value of a key, as in an RDB file."""
    value, _, expires_ms = cell
    pieces = type_of(value).to_rdb(value, ctx.now_ms, flavor)
    expiry = b"%c%b" % (MILLISECONDS, expires_ms.to_bytes(8, "little")) if expires_ms else b""
    yield expiry + next(pieces) + string(key)
    for piece in pieces:
        yield piece
        if ctx.rows.hot_bytes > ctx.cache_bytes:
            ctx.rotate()  # A single collection may be larger than the cache.
