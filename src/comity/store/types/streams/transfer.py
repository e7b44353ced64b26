"""How streams are decoded, rebuilt and shown outside the store. `dumping` has their RDB encoding."""

from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

from comity.formats.errors import FormatError
from comity.formats.resp import as_mapping
from comity.formats.versions import FIRST
from comity.store.old_formats import WITH_REDIS_8_RDB_TYPES
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.files import LOST_PRODUCERS
from comity.store.rdb.payloads import with_footer
from comity.store.rdb.reading import STREAM_REVISIONS, Reader
from comity.store.rdb.skipping import skip_stream_groups
from comity.store.rdb.writing import string
from comity.store.state.context import CommandContext
from comity.store.types.data_type import (
    Call,
    Copying,
    Page,
    Preview,
    RdbType,
    RdbValue,
    Source,
    Words,
)
from comity.store.types.previews import pairs, shown
from comity.store.types.streams.digest import digest
from comity.store.types.streams.dumping import decode_stream, node_entries
from comity.store.types.streams.state import format_id
from comity.store.values.value import Value

MAX_ENTRY_FIELDS, MAX_ENTRY_TEXT_BYTES = 16, 256
"""The limits on the fields shown of one entry, and on each of their names and values."""


class _Codec(NamedTuple):
    number: int
    revision: int
    min_format: int
    route: Literal["payload"] = "payload"

    def restore(self, ctx: CommandContext, reader: Reader) -> Value:
        return decode_stream(ctx, reader, self.revision)

    def commands(self, value: RdbValue) -> Iterator[Words]:
        """Restore the groups without the entries, and then add those.

        No other command can recreate the consumers' times, or an entry that is pending but deleted.
        """
        reader, key = value.reader, value.key
        assert isinstance(reader, FileReader)
        node_count = reader.number()
        nodes = FileReader(value.spool(string(reader.string()) for _ in range(2 * node_count)))
        counters = [reader.number() for _ in range(8 if self.revision >= 2 else 3)]
        reader.mark()
        skip_stream_groups(reader, self.revision)
        groups = b"%c%b%b" % (self.number, bytes(1 + len(counters)), reader.take_marked())
        yield b"RESTORE", key, b"0", with_footer(groups, int.from_bytes(value.version, "little")), b"REPLACE"
        for _ in range(node_count):
            try:
                found = list(node_entries(nodes.string(), list(nodes.listpack())))
            except ValueError, RuntimeError:
                raise FormatError("invalid stream entries") from None
            yield from ((b"XADD", key, format_id(place), *fields) for place, fields in found)
        last_id = b"%d-%d" % (counters[1], counters[2])
        if self.revision < 2:
            yield b"XSETID", key, last_id
        else:
            added, deleted_id = b"%d" % counters[7], b"%d-%d" % (counters[5], counters[6])
            yield b"XSETID", key, last_id, b"ENTRIESADDED", added, b"MAXDELETEDID", deleted_id


def _row(entry_id: bytes, fields: list[bytes]) -> dict[str, Any]:
    first = pairs(fields[: 2 * MAX_ENTRY_FIELDS])
    return {
        "id": entry_id.decode(),
        "fields": [[shown(each, MAX_ENTRY_TEXT_BYTES) for each in pair] for pair in first],
        "omitted_fields": len(fields) // 2 - len(first),
    }


async def _read_page(call: Call, key: bytes, cursor: bytes, count: int) -> Page:
    found = await call(b"XRANGE", key, cursor or b"-", b"+", b"COUNT", b"%d" % (count + 1))
    return [_row(*each) for each in found[:count]], found[count][0].decode() if found[count:] else None


RDB_CODECS = {
    RdbType(number, flavor): _Codec(number, revision, FIRST if revision <= 3 else WITH_REDIS_8_RDB_TYPES)
    for flavor, revisions in STREAM_REVISIONS.items()
    for number, revision in revisions.items()
}
PREVIEW = Preview(b"XLEN", ("entry", "entries"), {"ID": "code", "Fields": "fields"}, _read_page)


def _source_loss(source: Source, key: bytes) -> str:
    info = as_mapping(source.try_call((b"XINFO", b"STREAM", key)) or [])
    return LOST_PRODUCERS if info.get(b"iids-tracked") else ""


COPYING = Copying(digest, source_loss=_source_loss)
