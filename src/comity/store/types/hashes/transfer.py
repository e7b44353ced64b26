"""How hashes are encoded, rebuilt and shown outside the store. Each RDB flavor has its own field TTLs."""

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, Literal, NamedTuple

from comity.formats.errors import FormatError
from comity.store.old_formats import WITH_REDIS_8_RDB_TYPES
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.listpack import ziplist, zipmap
from comity.store.rdb.reading import Decoder, Reader, counted, one_listpack, packed
from comity.store.rdb.writing import length, string, strings
from comity.store.state.context import CommandContext
from comity.store.types.data_type import (
    PAGE_ELEMENTS,
    Call,
    Copying,
    Digest,
    Edited,
    Page,
    Preview,
    RdbType,
    RdbValue,
    Source,
    SourceReader,
    Words,
)
from comity.store.types.digests import sum_of
from comity.store.types.element_transfer import (
    Elements,
    charge_elements,
    chunks,
    distinct,
    first_scan,
    read_payload,
    scanned_pages,
)
from comity.store.types.elements import HASH_BYTES, member_key, member_keys, members_of
from comity.store.types.hashes.commands import interleaved
from comity.store.types.previews import pairs, scan_page, shown
from comity.store.types.small_order import inserted, with_order
from comity.store.values.field_ttl import (
    deadline_of,
    first_expiry_ms,
    next_expiry_ms,
    set_deadline,
    unexpired_fields,
)
from comity.store.values.packing import PackedList
from comity.store.values.value import HASH, Value, new_value

MAX_TIME_MS = (1 << 63) - 1
MAX_REDIS_FIELD_EXPIRY_MS = (1 << 46) - 1
"""The latest expiry time of a field that every Redis accepts, in the year 4199. Later ones are written as
this, because Redis would reject the whole file.
"""

Field = tuple[bytes, bytes, int]
"""(field, value, expiry time in Unix milliseconds or 0 for never)."""


def to_rdb(value: Value, now_ms: int, flavor: Flavor | None) -> Iterator[bytes]:
    """See `DataType.to_rdb`. Expired fields are omitted."""
    fields = unexpired_fields(value, now_ms)
    first_ms = min(next_expiry_ms(value, now_ms), MAX_REDIS_FIELD_EXPIRY_MS)
    if flavor is None or not first_ms:
        yield from (b"\4", length(len(fields)))
        for places, values in inserted(value, fields):
            yield strings([place[HASH_BYTES:] for place in places], suffixes=map(string, values))
        return

    def encode(place: bytes, held: bytes) -> bytes:
        encoded = string(place[HASH_BYTES:]) + string(held)
        at_ms = deadline_of(value, place)
        if flavor.is_valkey:
            return encoded + (at_ms or -1).to_bytes(8, "little", signed=True)
        return length(at_ms and min(at_ms, MAX_REDIS_FIELD_EXPIRY_MS) - first_ms + 1) + encoded

    yield bytes((flavor.field_ttl_type,))
    yield (first_ms.to_bytes(8, "little") if not flavor.is_valkey else b"") + length(len(fields))
    yield from (b"".join(map(encode, *span)) for span in inserted(value, fields))


def _read_valkey_field(reader: Reader) -> list[bytes]:
    field, value, at_ms = reader.string(), reader.string(), reader.time()
    return [field, value, b"0" if at_ms == -1 else b"%d" % (at_ms or 1)]


def _read_redis_fields(reader: Reader, first_ms: int) -> Iterator[list[bytes]]:
    """Yield fields whose expiry times count from 1 at `first_ms`."""
    for _ in range(reader.item_count()):
        offset = reader.number()
        yield [reader.string(), reader.string(), b"%d" % (offset and first_ms + offset - 1)]


def _read_redis_packed_fields(reader: Reader) -> Iterator[Iterable[bytes]]:
    reader.time()  # The earliest expiry time, which the listpack repeats.
    yield reader.listpack()


def _unexpired(elements: list[bytes], now_ms: float) -> list[Field]:
    """Group elements that repeat field, value and expiry time, and return the unexpired fields."""
    times = elements[2::3]
    if not all(len(text) < 20 and text.isdigit() and int(text) <= MAX_TIME_MS for text in times):
        raise FormatError("a hash field has an invalid expiry time")
    fields = zip(elements[::3], elements[1::3], map(int, times), strict=True)
    return [field for field in fields if not 0 < field[2] <= now_ms]


class _ExpiringCodec(NamedTuple):
    """The `RdbCodec` of a hash with field TTLs."""

    decode: Decoder
    min_format: int = WITH_REDIS_8_RDB_TYPES
    route: Literal["commands"] = "commands"

    def restore(self, ctx: CommandContext, reader: Reader) -> Value | None:
        found = read_payload(reader, self.decode, 3, ctx)
        fields = _unexpired(list(found), ctx.now_ms)
        distinct(list(islice(found, 0, None, 3)))
        charge_elements(ctx, found, 3)
        if not (kept := sorted((member_key(name), held, at_ms) for name, held, at_ms in fields)):
            return None
        value = new_value(HASH, ctx.rows).fill(([each[0] for each in kept], [each[1] for each in kept]))
        for place, _, at_ms in kept:
            set_deadline(value, place, at_ms)
        value.metadata = first_expiry_ms(value) or None
        with_order(ctx, value, member_keys([name for name, _, _ in fields]))
        return value.fill()  # Filling with nothing recomputes the sizes.

    def commands(self, value: RdbValue) -> Iterator[Words]:
        for chunk in chunks(chain.from_iterable(self.decode(value.reader)), 3):
            fields = _unexpired(chunk, value.now_ms)
            yield from ELEMENTS.commands(value.key, [part for field in fields for part in field[:2]])
            yield from _expiry_commands(value.key, [(name, at_ms) for name, _, at_ms in fields])


def _expiry_commands(key: bytes, times: Iterable[tuple[bytes, int]]) -> Iterator[Words]:
    """Yield the commands that set the positive ones among the expiry times of some fields."""
    fields_by_time: dict[int, list[bytes]] = {}
    for field, at_ms in times:
        if at_ms > 0:
            fields_by_time.setdefault(at_ms, []).append(field)
    for at_ms, fields in fields_by_time.items():
        yield b"HPEXPIREAT", key, b"%d" % at_ms, b"FIELDS", b"%d" % len(fields), *fields


def rebuild(key: bytes, value: Value) -> Iterator[Words]:
    """See `DataType.rebuild`."""
    yield from ELEMENTS.rebuild(key, value)
    for places, times in value.trees[1].spans() if value.trees[1:] else ():
        yield from _expiry_commands(key, zip(members_of(places), times, strict=True))


def edit_commands(edited: Edited) -> Iterator[Words]:
    """See `DataType.edit_commands`. A field is sent with its value and its expiry time if either has changed,
    because it may have expired in the copy.
    """
    yield from ELEMENTS.edit_commands(b"HDEL", edited, (0, 1))
    times = ((place[HASH_BYTES:], deadline_of(edited.value, place)) for place in edited.changed_keys(0, 1))
    while batch := list(islice(times, PAGE_ELEMENTS)):
        yield from _expiry_commands(edited.key, batch)


def field_of(data: Any, field: bytes, now_ms: int) -> bytes | None:
    """Return a field of any stored value, or None if that is not a hash or lacks the field."""
    is_hash = data.__class__ is Value and data.kind is HASH
    return unexpired_fields(data, now_ms).get(member_key(field)) if is_hash else None


def _build(ctx: CommandContext, found: PackedList[bytes]) -> Value:
    places = member_keys(distinct(list(islice(found, 0, None, 2))))
    fields = sorted(zip(places, islice(found, 1, None, 2), strict=True))
    value = new_value(HASH, ctx.rows).fill(([place for place, _ in fields], [held for _, held in fields]))
    return with_order(ctx, value, places)


def _expiry_read(key: bytes, page: list[bytes]) -> Words:
    return b"HPEXPIRETIME", key, b"FIELDS", b"%d" % (len(page) // 2), *page[::2]


def _read_ahead(key: bytes, replies: list[Any]) -> Words | None:
    if len(replies) == 1 and (page := replies[0][1]):
        return _expiry_read(key, page)
    return first_scan(b"HSCAN", key, replies)


def _source_commands(source: Source, key: bytes) -> Iterator[Words]:
    for page in filter(None, scanned_pages(b"HSCAN", source, key)):
        # A field that has vanished since the scan (-2) gets a time in the past.
        times = [1 if at == -2 else at for at in source.call_if_known(_expiry_read(key, page)) or ()]
        yield from ELEMENTS.commands(key, page)
        yield from _expiry_commands(key, zip(page[::2], times, strict=False))


def _digest(commands: Iterable[Words]) -> Digest:
    fields = times = 0
    for name, _, *words in commands:
        if name == b"HSET":
            fields += sum_of(pairs(words))
        else:
            times += sum_of((words[0], field) for field in words[3:])
    return Digest(fields, times)


async def _read_page(call: Call, key: bytes, cursor: bytes, count: int) -> Page:
    found, following = await scan_page(call, b"HSCAN", key, cursor, count)
    return [{"field": shown(name), "value": shown(held)} for name, held in sorted(pairs(found))], following


ELEMENTS = Elements(2, interleaved, lambda key, found: [b"HSET", key, *found], _build)
RDB_CODECS = {
    **ELEMENTS.codecs({4: counted(lambda reader: [reader.string(), reader.string()])}),
    **ELEMENTS.codecs({13: packed(ziplist), 16: one_listpack}),
    **ELEMENTS.codecs({9: packed(zipmap)}, WITH_REDIS_8_RDB_TYPES),
    RdbType(22, Flavor.VALKEY): _ExpiringCodec(counted(_read_valkey_field)),
    # Only the release candidates of Redis 7.4 wrote 22 and 23.
    RdbType(22, Flavor.REDIS): _ExpiringCodec(lambda reader: _read_redis_fields(reader, 1)),
    RdbType(23, Flavor.REDIS): _ExpiringCodec(one_listpack),
    RdbType(24, Flavor.REDIS): _ExpiringCodec(lambda reader: _read_redis_fields(reader, reader.time())),
    RdbType(25, Flavor.REDIS): _ExpiringCodec(_read_redis_packed_fields),
}
SOURCE_READER = SourceReader(_read_ahead, _source_commands)
PREVIEW = Preview(b"HLEN", ("field", "fields"), {"Field": "data", "Value": "data"}, _read_page)
COPYING = Copying(
    _digest,
    repeatable=(b"HSET", b"HPEXPIREAT"),
    optional=((b"HPEXPIREAT", "field TTLs, which need Redis 7.4 or Valkey 9.0"),),
    has_portable_rebuild=True,
)
