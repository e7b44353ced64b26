"""DUMP, RESTORE and COMITY.RESTORE, which use Redis's RDB serialization."""

from collections.abc import Collection, Sequence
from functools import partial
from itertools import repeat

from comity.formats.errors import FormatError
from comity.formats.resp import OK
from comity.store.bulk.loading import load_cells
from comity.store.command import ONE_KEY, READ_ACCESS, command
from comity.store.compat.arguments import integer, syntax_error
from comity.store.compat.replies import bulk
from comity.store.engines.layout import VALUE
from comity.store.errors import CommandError, LimitError
from comity.store.old_formats import (
    WITH_ABORTING_LIMITS,
    WITH_COLLECTIONS,
    WITH_LARGE_COLLECTIONS,
    WITH_LARGE_REQUESTS,
    WITH_RECORD_BLOCKS,
    WITH_REDIS_8_RDB_TYPES,
    WITH_SHORT_BACKLENS,
    WITH_WHOLE_REQUESTS,
)
from comity.store.rdb.crc64 import crc64
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.payloads import (
    BAD_FORMAT,
    FOOTER_BYTES,
    MAX_DUMP_BYTES,
    MAX_VERSION,
    joined,
    version_of_payload,
    with_footer,
)
from comity.store.rdb.reading import StringTooLongError
from comity.store.rdb.runs import SmallValue
from comity.store.state.change_feed import SET_EVENT, KeyChange
from comity.store.state.context import TOO_LONG, CommandContext
from comity.store.types.data_type import UnsupportedValueError
from comity.store.types.elements import TOO_MANY_ELEMENTS, check_count
from comity.store.types.registry import open_payload, put_copy, type_of
from comity.store.values.paged_string import as_string
from comity.store.values.value import Value

FLAVOR = Flavor.VALKEY
"""The flavor in which DUMP writes a hash with field TTLs. No encoding of those suits both Redis and
Valkey.
"""
CHECKSUM_BYTES_PER_VISIT = 16
"""Checksumming this many bytes counts as scanning one key, towards a log entry's work limit."""
HEADER_BYTES = 16
"""Room for the type and the length that precede a string in a dump."""

RESTORE_BLOCK, STRINGS, DUMPS = b"COMITY.RESTORE", b"STRINGS", b"DUMPS"
MAX_BLOCK_DUMP_BYTES = 1 << 20
"""The limit on all payloads of one COMITY.RESTORE. It bounds what they can expand to."""

BLOCK_TOO_LARGE = b"ERR the payloads exceed 1 MiB together: nothing was done; send fewer, or use RESTORE"
BAD_FOOTER = b"ERR DUMP payload version or checksum are wrong"


def _max_dump_bytes(ctx: CommandContext) -> int:
    if ctx.format < WITH_LARGE_REQUESTS:
        return MAX_DUMP_BYTES
    return max(MAX_DUMP_BYTES, ctx.limits.string_bytes + HEADER_BYTES)


def _flavor(ctx: CommandContext) -> Flavor | None:
    if ctx.format >= WITH_SHORT_BACKLENS:
        return FLAVOR
    return Flavor.OLD_VALKEY if ctx.format >= WITH_REDIS_8_RDB_TYPES else None


def dump(ctx: CommandContext, args: list[bytes]) -> bytes:
    """DUMP: return a value serialized in Redis's format."""
    cell = ctx.cell(args[1])
    if cell is None:
        return ctx.null
    string = as_string(cell[VALUE])
    may_be_large = string is not None or ctx.format >= WITH_LARGE_COLLECTIONS
    limit = _max_dump_bytes(ctx) if may_be_large else MAX_DUMP_BYTES
    # The cached size of a collection depends on when this replica loaded it, so the payload's is counted.
    counts_payload = string is None and ctx.format >= WITH_WHOLE_REQUESTS
    size = cell[VALUE].recompute_sizes() if counts_payload else len(cell[VALUE] if string is None else string)
    if size > limit:
        raise LimitError(b"ERR the value is too large for DUMP; read it with its own commands")
    ctx.charge_visits(0 if counts_payload else size // CHECKSUM_BYTES_PER_VISIT)
    if string is None:
        if may_be_large:
            check_count(ctx, len(cell[VALUE].trees[0]))
        if check_dump := type_of(cell[VALUE]).check_dump:
            check_dump(ctx, cell[VALUE])
    data = joined(type_of(cell[VALUE]).to_rdb(cell[VALUE], ctx.now_ms, _flavor(ctx)), limit)
    if counts_payload:
        ctx.add_finished_work(0, len(data) // CHECKSUM_BYTES_PER_VISIT)
    if len(data) > limit:
        raise LimitError(b"ERR the value is too large for DUMP; read it with its own commands")
    return bulk(with_footer(data))


def restore(ctx: CommandContext, args: list[bytes]) -> bytes:
    """RESTORE: create a key from the output of DUMP."""
    replaces = absolute = False
    remaining = iter(args[4:])
    for word in remaining:
        option = word.upper()
        if option == b"REPLACE":
            replaces = True
        elif option == b"ABSTTL":
            absolute = True
        elif option in (b"IDLETIME", b"FREQ") and (given := next(remaining, None)) is not None:
            maximum = (1 << 63) - 1 if option == b"IDLETIME" else 255
            if not 0 <= integer(given) <= maximum:
                raise CommandError(b"ERR Invalid %b value, must be >= 0" % option)
        else:
            raise syntax_error()
    key, data = args[1], args[3]
    if not replaces and ctx.cell(key) is not None:
        raise CommandError(b"BUSYKEY Target key name already exists.")
    expires_ms = _parse_ttl(args[2])
    if expires_ms and not absolute:
        expires_ms += ctx.now_ms
    if (value := _decode(ctx, data)) is None:
        ctx.delete(key)
    else:
        put_copy(ctx, key, value, expires_ms)
    return OK


def _parse_ttl(word: bytes) -> int:
    if (time_ms := integer(word)) < 0:
        raise CommandError(b"ERR Invalid TTL value, must be >= 0")
    return time_ms


def _decode(ctx: CommandContext, data: bytes) -> bytes | Value | None:
    """Build the value in a payload. Return None if all of its fields have expired."""
    version = version_of_payload(data)
    limit = _max_dump_bytes(ctx) + FOOTER_BYTES
    if len(data) > limit and ctx.format >= WITH_LARGE_REQUESTS:
        raise LimitError(TOO_LONG, WITH_ABORTING_LIMITS)
    if not FOOTER_BYTES < len(data) <= limit or version > MAX_VERSION:
        raise CommandError(BAD_FOOTER)
    checksum = int.from_bytes(data[-8:], "little")
    if checksum and crc64(data[:-8]) != checksum:  # A checksum of 0 means none, as in RDB files.
        raise CommandError(BAD_FOOTER)
    try:
        _, codec, reader = open_payload(data)
        if ctx.format < codec.min_format:
            raise CommandError(BAD_FORMAT)
        if ctx.format >= WITH_LARGE_COLLECTIONS:
            reader.check_count = partial(check_count, ctx)
        reader.long_backlens = ctx.format < WITH_SHORT_BACKLENS
        return codec.restore(ctx, reader)
    except StringTooLongError, UnsupportedValueError:
        raise LimitError(BAD_FORMAT, WITH_ABORTING_LIMITS) from None
    except FormatError:
        raise CommandError(BAD_FORMAT) from None


def restore_block(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.RESTORE: replace several keys atomically, each with its own expiry time."""
    form, keys, words, data = args[1].upper(), args[2::3], args[3::3], args[4::3]
    if len(keys) != len(data) or form not in (STRINGS, DUMPS):
        raise syntax_error()
    times = map({word: _parse_ttl(word) for word in dict.fromkeys(words)}.__getitem__, words)
    values: Sequence[bytes | Value | None] = data if form == STRINGS else _decode_all(ctx, data)
    cells = list(zip(values, repeat(ctx.index), times, strict=False))
    if form == DUMPS:
        cells = [
            (b"", ctx.index, 1) if cell[VALUE] is None else cell for cell in cells
        ]  # A past time deletes.
    load_cells(ctx, keys, cells)
    return OK


def _decode_all(ctx: CommandContext, payloads: list[bytes]) -> list[bytes | Value | None]:
    """Build all values or none. Together they have one command's limit on elements."""
    if sum(map(len, payloads)) > MAX_BLOCK_DUMP_BYTES:
        raise LimitError(BLOCK_TOO_LARGE, WITH_ABORTING_LIMITS)
    values, max_scanned = [], ctx.scanned_count + ctx.max_elements
    try:
        for payload in payloads:
            values.append(_decode(ctx, payload))
            if ctx.scanned_count > max_scanned:
                raise LimitError(TOO_MANY_ELEMENTS % ctx.max_elements)
    except CommandError:
        for value in values:
            if isinstance(value, Value):
                ctx.discard(value)
        raise
    return values


def _block_events(change: KeyChange) -> list[str]:
    return change.events(SET_EVENT if change.args[1].upper() == STRINGS else "restore")


def by_form(values: Collection[SmallValue]) -> list[list[SmallValue]]:
    """Return the strings and the payloads among some values, or only the one kind that they have."""
    parts = [each for each in values if not each[3]], [each for each in values if each[3]]
    return list(filter(None, parts))


def block_command(values: Sequence[SmallValue]) -> list[bytes]:
    """Return the COMITY.RESTORE of one of the lists that `by_form` returns."""
    command = [RESTORE_BLOCK, DUMPS if values[0][3] else STRINGS]
    for key, expires_ms, data, _ in values:
        command += key, b"%d" % expires_ms if expires_ms else b"0", data
    return command


# fmt: off
COMMANDS = (
    command(
        "DUMP key", 2, "readonly unpredictable", dump, "generic", "2.6.0",
        "Return a value serialized in Redis's format", key=ONE_KEY, access=READ_ACCESS,
        complexity="O(N) in the size of the value", tips="nondeterministic_output",
        min_format=WITH_COLLECTIONS,
    ),
    command(
        "RESTORE key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]", -4,
        "write denyoom dangerous unpredictable", restore, "generic", "2.6.0",
        "Create a key from the output of DUMP", key=ONE_KEY, access=("OW update",),
        complexity="O(N) in the size of the value", min_format=WITH_COLLECTIONS,
    ),
    command(
        "COMITY.RESTORE {STRINGS|DUMPS} {key unix-time-milliseconds value}...", -5,
        "write denyoom dangerous unpredictable", restore_block, "generic", "7.0.0",
        "Replace several keys with strings, or with the output of DUMP", key=(2, -1, 3),
        access=("OW update",), complexity="O(N) in the size of the values", event=_block_events,
        min_format=WITH_RECORD_BLOCKS,
    ),
)
# fmt: on
