"""DUMP and RESTORE, which use Redis's RDB serialization."""

from __future__ import annotations

from functools import partial

from comity.formats.errors import FormatError
from comity.formats.resp import OK
from comity.formats.versions import (
    WITH_COLLECTIONS,
    WITH_LARGE_COLLECTIONS,
    WITH_LARGE_REQUESTS,
    WITH_REDIS_8_RDB_TYPES,
    WITH_SHORT_BACKLENS,
    WITH_WHOLE_REQUESTS,
)
from comity.store.command import ONE_KEY, READ_ACCESS, command
from comity.store.compat.arguments import integer, syntax_error
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError, LimitError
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
from comity.store.state.context import TOO_LONG, CommandContext
from comity.store.types.elements import check_count
from comity.store.types.registry import open_payload, type_of
from comity.store.values.paged_string import as_string

FLAVOR = Flavor.VALKEY
"""The flavor in which DUMP writes a hash with field TTLs. No encoding of those suits both Redis and
Valkey.
"""
CHECKSUM_BYTES_PER_VISIT = 16
"""Checksumming this many bytes counts as scanning one key, towards a log entry's work limit."""
HEADER_BYTES = 16
"""Room for the type and the length that precede a string in a dump."""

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
    string = as_string(cell[0])
    may_be_large = string is not None or ctx.format >= WITH_LARGE_COLLECTIONS
    limit = _max_dump_bytes(ctx) if may_be_large else MAX_DUMP_BYTES
    # The cached size of a collection depends on when this replica loaded it, so the payload's is counted.
    counts_payload = string is None and ctx.format >= WITH_WHOLE_REQUESTS
    size = cell[0].recompute_sizes() if counts_payload else len(cell[0] if string is None else string)
    if size > limit:
        raise LimitError(b"ERR the value is too large for DUMP; read it with its own commands")
    ctx.charge_visits(0 if counts_payload else size // CHECKSUM_BYTES_PER_VISIT)
    if string is None:
        if may_be_large:
            check_count(ctx, len(cell[0].trees[0]))
        if check_dump := type_of(cell[0]).check_dump:
            check_dump(ctx, cell[0])
    data = joined(type_of(cell[0]).to_rdb(cell[0], ctx.now_ms, _flavor(ctx)), limit)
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
    expires_ms = integer(args[2])
    if expires_ms < 0:
        raise CommandError(b"ERR Invalid TTL value, must be >= 0")
    if expires_ms and not absolute:
        expires_ms += ctx.now_ms
    version = version_of_payload(data)
    limit = _max_dump_bytes(ctx) + FOOTER_BYTES
    if len(data) > limit and ctx.format >= WITH_LARGE_REQUESTS:
        raise CommandError(TOO_LONG)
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
        value = codec.restore(ctx, reader)
    except FormatError:
        raise CommandError(BAD_FORMAT) from None
    if value is None:
        ctx.delete(key)
    else:
        ctx.put(key, value, expires_ms)
    return OK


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
)
# fmt: on
