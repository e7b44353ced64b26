"""Decodes DUMP payloads for an import, and raises `FormatError` for a malformed one."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, suppress

from comity.formats.errors import FormatError
from comity.ops.transfer.spool import Spool, SpoolError
from comity.store.engines.layout import Cell
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.files import NO_CHECKSUM, VERSION
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.listpack import AMBIGUOUS_SIZES, may_be_ambiguous
from comity.store.rdb.payloads import FOOTER_BYTES, flavor_of_payload
from comity.store.rdb.reading import lzf_decompress
from comity.store.rdb.runs import MAX_RUN_VALUE_BYTES, SmallValue
from comity.store.rdb.skipping import PLAIN_TYPES, skip_value
from comity.store.types.data_type import RdbValue, Words
from comity.store.types.registry import open_payload, type_of

SPOOL_MEMORY_BYTES = 4 << 20
"""Spooled data beyond this size waits in an encrypted temporary file."""
CHUNK_BYTES = 256 << 10
FIRST_LISTPACK_TYPE = 15
"""No RDB type below this one has listpacks."""
MAX_LZF_RATIO = 88
"""Compressed data expands to at most this many times its size."""
_SMALLEST_AMBIGUOUS = min(AMBIGUOUS_SIZES)


def spool(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """See `RdbValue.spool`."""

    def chunks() -> Iterator[bytes]:
        waiting = bytearray()
        with ExitStack() as stack:
            on_disk = None
            try:
                for piece in pieces:
                    waiting += piece
                    if len(waiting) > SPOOL_MEMORY_BYTES:
                        on_disk = on_disk or stack.enter_context(closing(Spool()))
                        on_disk.put(bytes(waiting))
                        waiting.clear()
            except SpoolError as error:
                raise OSError(str(error)) from error
            yield b""
            yield from iter(on_disk.take, b"") if on_disk else ()
            if waiting:
                yield bytes(waiting)

    next(spooled := chunks())
    return spooled


def string_payload(value: bytes) -> bytes:
    """Return the DUMP payload of a string."""
    return b"".join((*type_of(value).to_rdb(value, 0, Flavor.VALKEY), VERSION, NO_CHECKSUM))


def small_value(key: bytes, cell: Cell) -> SmallValue | None:
    """Return a stored record as a value of a run, unless it is too large or of another type than those."""
    value, _, expires_ms = cell
    if value.__class__ is bytes:
        return (key, expires_ms, value, False) if len(value) <= MAX_RUN_VALUE_BYTES else None
    data_type = type_of(value)
    if value.rows.collection_id or value.metadata or not data_type.copying.has_portable_rebuild:
        return None
    if value.recompute_sizes() > MAX_RUN_VALUE_BYTES:
        return None
    dump = b"".join((*data_type.to_rdb(value, 0, Flavor.VALKEY), VERSION, NO_CHECKSUM))
    return (key, expires_ms, dump, True) if dump[0] in PLAIN_TYPES else None


def payload_commands(key: bytes, dump: bytes) -> list[Words]:
    """Return the commands that create the value in a payload."""
    codec, reader = open_payload(dump)[1], FileReader([dump[1:-FOOTER_BYTES]])
    commands = list(codec.commands(RdbValue(key, reader, dump[-FOOTER_BYTES:-8], 0, spool)))
    if not commands or reader.peek(1):
        raise FormatError("the payload is not exactly one value")
    return commands


class _ListpackInspector(FileReader):
    """Looks into the long strings that it skips."""

    is_ambiguous = False

    def skip(self, size: int, expanded: int = 0) -> None:
        data = self.take(size)
        if expanded > _SMALLEST_AMBIGUOUS:
            data = lzf_decompress(data, expanded, self.max_string_bytes)
        self.is_ambiguous |= may_be_ambiguous(data)


def is_portable(dump: bytes) -> bool:
    """Return False if servers may disagree about the listpacks in a payload; see `store.rdb.listpack`."""
    if len(dump) * MAX_LZF_RATIO < _SMALLEST_AMBIGUOUS or dump[0] < FIRST_LISTPACK_TYPE:
        return True
    reader = _ListpackInspector([dump[1:-FOOTER_BYTES]])
    with suppress(FormatError):  # RESTORE reports the damage.
        skip_value(reader, dump[0], flavor_of_payload(dump))
    return not reader.is_ambiguous


def needs_restore(dump: bytes) -> bool:
    """Return whether only RESTORE may write a payload."""
    try:
        return open_payload(dump)[1].route == "payload"
    except FormatError:
        return False


def payload_loss(dump: bytes) -> str:
    """Return what RESTORE would change in a value without an error, or ""."""
    with suppress(FormatError, IndexError):  # RESTORE reports the damage.
        data_type, _, reader = open_payload(dump)
        if find_loss := data_type.copying.payload_loss:
            return find_loss(reader)
    return ""


def joined_chunks(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Join small pieces, because a `FileReader` copies its window for each chunk."""
    chunk = bytearray()
    for piece in pieces:
        chunk += piece
        if len(chunk) >= CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    yield bytes(chunk)
