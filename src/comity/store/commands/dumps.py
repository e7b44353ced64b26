"""DUMP and RESTORE, which use Redis's RDB serialization."""

from __future__ import annotations

from comity.formats.errors import FormatError
from comity.formats.resp import OK
from comity.formats.versions import WITH_LARGE_REQUESTS, WITH_REDIS_8_RDB_TYPES, WITH_WHOLE_REQUESTS
from comity.store.command import ONE_KEY, READ_ACCESS, command
from comity.store.compat.arguments import integer, syntax_error
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError, LimitError
from comity.store.rdb.crc64 import crc64
from comity.store.rdb.flavors import Flavor, flavor_of_version
from comity.store.rdb.payloads import FOOTER_BYTES, with_footer
from comity.store.rdb.reading import EXPIRING_HASH, decode_value, expiring_fields, stream_revision
from comity.store.rdb.writing import encode_value
from comity.store.state.context import TOO_LONG, CommandContext
from comity.store.types.elements import check_count, member_key, parse_double
from comity.store.types.sorted_sets.order import tree_contents
from comity.store.types.streams import dumping
from comity.store.values.field_ttl import first_expiry_ms, set_deadline
from comity.store.values.node import ENTRY_BYTES
from comity.store.values.value import HASH, LIST, SET, SORTED_SET, STREAM, Value, new_value

VERSION = 9
"""The RDB version that DUMP writes, which Redis 5 and later can read. Streams and hashes with field TTLs get
their own versions.
"""
MAX_VERSION = 80
"""The highest RDB version that RESTORE accepts."""
FLAVOR = Flavor.VALKEY
"""The flavor in which DUMP writes a hash with field TTLs. No encoding of those suits both Redis and
Valkey.
"""
TYPES_BEFORE_FORMAT_9 = frozenset((*range(6), *range(10, 22)))
"""The RDB types that RESTORE accepts in log entries of earlier cluster formats."""
CHECKSUM_BYTES_PER_VISIT = 16
"""Checksumming this many bytes counts as scanning one key, towards a log entry's work limit."""
MAX_DUMP_BYTES = 8 << 20
"""The size limit of a dump. From cluster format 9 on, RESTORE and the DUMP of a string accept as much as a
string may hold, if that is more.
"""
HEADER_BYTES = 16
"""Room for the type and the length that precede a string in a dump."""

BAD_FOOTER = b"ERR DUMP payload version or checksum are wrong"
BAD_FORMAT = b"ERR Bad data format"


def _max_dump_bytes(ctx: CommandContext) -> int:
    if ctx.format < WITH_LARGE_REQUESTS:
        return MAX_DUMP_BYTES
    return max(MAX_DUMP_BYTES, ctx.limits.string_bytes + HEADER_BYTES)


def dump(ctx: CommandContext, args: list[bytes]) -> bytes:
    """DUMP: return a value serialized in Redis's format."""
    cell = ctx.cell(args[1])
    if cell is None:
        return ctx.null
    # Encoding a collection takes much longer for each byte than encoding a string.
    limit = _max_dump_bytes(ctx) if cell[0].__class__ is bytes else MAX_DUMP_BYTES
    # The cached size of a collection depends on when this replica loaded it, so the payload's is counted.
    counts_payload = cell[0].__class__ is Value and ctx.format >= WITH_WHOLE_REQUESTS
    if (cell[0].recompute_sizes() if counts_payload else len(cell[0])) > limit:
        raise LimitError(b"ERR the value is too large for DUMP; read it with its own commands")
    ctx.charge_visits(0 if counts_payload else len(cell[0]) // CHECKSUM_BYTES_PER_VISIT)
    is_stream = cell[0].__class__ is Value and cell[0].kind is STREAM
    flavor = FLAVOR if ctx.format >= WITH_REDIS_8_RDB_TYPES else None
    data = dumping.encode_stream(cell[0]) if is_stream else encode_value(cell[0], ctx.now_ms, flavor)
    if counts_payload:
        ctx.add_finished_work(0, len(data) // CHECKSUM_BYTES_PER_VISIT)
    if len(data) > limit:
        raise LimitError(b"ERR the value is too large for DUMP; read it with its own commands")
    if data[0] == FLAVOR.field_ttl_type:
        return bulk(with_footer(data, FLAVOR.field_ttl_version))
    return bulk(with_footer(data, dumping.VERSION if is_stream else VERSION))


def _decode(ctx: CommandContext, data: bytes, flavor: Flavor) -> bytes | Value | None:
    """Decode a payload without its footer. Return None for a hash whose fields have all expired."""
    if ctx.format < WITH_REDIS_8_RDB_TYPES and data[0] not in TYPES_BEFORE_FORMAT_9:
        raise CommandError(BAD_FORMAT)
    if revision := stream_revision(data[0], flavor):
        return dumping.decode_stream(ctx, data, revision)
    kind, found = decode_value(data, flavor)
    return _build_expiring_hash(ctx, found) if kind == EXPIRING_HASH else _build_value(ctx, kind, found)


def _build_expiring_hash(ctx: CommandContext, found: list[bytes]) -> Value | None:
    fields = expiring_fields(found)
    if len(set(found[::3])) < len(fields):
        raise CommandError(BAD_FORMAT)
    ctx.charge_visits(check_count(2 * len(fields)))
    ctx.charge_bytes(sum(map(len, found)) + ENTRY_BYTES * len(found))
    kept = sorted(
        (member_key(name), held, at_ms) for name, held, at_ms in fields if not 0 < at_ms <= ctx.now_ms
    )
    if not kept:
        return None
    value = new_value(HASH, ctx.rows).fill(([each[0] for each in kept], [each[1] for each in kept]))
    for place, _, at_ms in kept:
        set_deadline(value, place, at_ms)
    value.metadata = first_expiry_ms(value) or None
    return value.fill()  # Filling with nothing recomputes the sizes.


def _build_value(ctx: CommandContext, kind: str, found: list[bytes]) -> bytes | Value:
    if kind == "string":
        return found[0]
    ctx.charge_visits(check_count(len(found)))
    ctx.charge_bytes(sum(map(len, found)) + ENTRY_BYTES * len(found))
    if kind == "list":
        return new_value(LIST, ctx.rows).fill(([], found))
    names = found if kind == "set" else found[::2]
    if len(set(names)) < len(names):
        raise CommandError(BAD_FORMAT)
    if kind == "set":
        return new_value(SET, ctx.rows).fill((sorted(map(member_key, names)), []))
    if kind == "hash":
        fields = sorted(zip(map(member_key, names), found[1::2], strict=True))
        return new_value(HASH, ctx.rows).fill(([place for place, _ in fields], [held for _, held in fields]))
    scores = [parse_double(text, BAD_FORMAT) for text in found[1::2]]
    return new_value(SORTED_SET, ctx.rows).fill(*tree_contents(list(zip(names, scores, strict=True))))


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
    version = int.from_bytes(data[-FOOTER_BYTES:-8], "little")
    limit = _max_dump_bytes(ctx) + FOOTER_BYTES
    if len(data) > limit and ctx.format >= WITH_LARGE_REQUESTS:
        raise CommandError(TOO_LONG)
    if not FOOTER_BYTES < len(data) <= limit or version > MAX_VERSION:
        raise CommandError(BAD_FOOTER)
    checksum = int.from_bytes(data[-8:], "little")
    if checksum and crc64(data[:-8]) != checksum:  # A checksum of 0 means none, as in RDB files.
        raise CommandError(BAD_FOOTER)
    try:
        value = _decode(ctx, data[:-FOOTER_BYTES], flavor_of_version(version))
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
        "DUMP key", 2, "readonly elements", dump, "generic", "2.6.0",
        "Return a value serialized in Redis's format", key=ONE_KEY, access=READ_ACCESS,
        complexity="O(N) in the size of the value", tips="nondeterministic_output",
    ),
    command(
        "RESTORE key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]", -4,
        "write denyoom dangerous elements", restore, "generic", "2.6.0",
        "Create a key from the output of DUMP",
        key=ONE_KEY, access=("OW update",), complexity="O(N) in the size of the value",
    ),
)
# fmt: on
