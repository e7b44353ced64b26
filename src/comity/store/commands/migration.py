"""Internal commands that migrate keys between replication groups. Clients cannot send them."""

from collections.abc import Iterator
from functools import wraps
from itertools import chain, groupby
from operator import itemgetter
from typing import Any

import msgspec

from comity.formats.resp import OK
from comity.formats.versions import FIRST
from comity.store.bulk.blocks import records_in
from comity.store.bulk.loading import load_records
from comity.store.command import Apply, command
from comity.store.commands.first_attempts import is_first_attempt
from comity.store.compat.arguments import integer
from comity.store.compat.replies import bulk
from comity.store.engines.layout import VALUE, Cell
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_GATEWAYS, WITH_RECORD_BLOCKS
from comity.store.sessions.client_sessions import ClientRecord
from comity.store.state.change_feed import SET_EVENT, KeyChange
from comity.store.state.context import CommandContext
from comity.store.state.write_back_cache import weight_of
from comity.store.types.registry import TYPE_BY_KIND
from comity.store.values.node import ENTRY_BYTES
from comity.store.values.paged_string import as_string
from comity.store.values.value import KINDS, Value, new_value

FREEZE = b"COMITY.SEAL"
IMPORT_PART = b"COMITY.TAKE"
IMPORT_SESSIONS = b"COMITY.REMEMBER"
DELETE_MIGRATED = b"COMITY.GONE"
DROP_REPLIES = b"COMITY.DROPREPLIES"
EXPORT_KEY = b"COMITY.GIVE"
READ_KEYS = b"COMITY.SEE"

PART_BYTES = 256 << 10
"""Larger collections are copied in parts of about this size."""

TOO_LARGE = (
    b"ERR '%b' makes it more than the %d bytes that a command brings from several keyspaces or shards: "
    b"nothing was done; have its keys in one"
)
MALFORMED = b"ERR malformed part of a value"
MOVED = b"-MOVED\r\n"
"""The reply to a request routed by an outdated catalogue: the local copy of the keys may be stale."""


class Part(msgspec.Struct, array_like=True, omit_defaults=True):
    """A chunk of a collection's elements.

    `kind` is the type number, `facts` the collection's metadata, and `first` marks the first chunk. `trees`
    holds (tree index, keys, values) runs. The first chunk has the collection's `order`.
    """

    kind: int
    facts: Any
    first: bool
    trees: list[tuple[int, list[bytes], list[Any]]]
    order: bytes = b""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Part).decode
_decode_clients = msgspec.msgpack.Decoder(list[tuple[bytes, ClientRecord]]).decode
_decode_commands = msgspec.msgpack.Decoder(list[list[bytes]]).decode
_decode_traces = msgspec.msgpack.Decoder(list[bytes]).decode
"""Decodes the tombstones of evicted client sessions."""


def copy_commands(key: bytes, cell: Cell | None, *, keeps_pages: bool = False) -> list[list[bytes]]:
    """Return the commands that recreate a key in another group from its (value, log index, expiry time)
    record `cell`, or that delete it there if `cell` is None.

    A paged string is sent whole, which suits every group. `keeps_pages` sends only its stored pages, for a
    group that has a log.
    """
    if cell is None:
        return [[b"DEL", key]]
    data, _, expires_ms = cell
    string, expires = as_string(data), b"%d" % expires_ms
    if string is None or (keeps_pages and string is not data):
        return [[IMPORT_PART, key, expires, _encode(part)] for part in split_into_parts(data)]
    return [[b"SET", key, bytes(string), *((b"PXAT", expires) if expires_ms else ())]]


def field_deadlines_ms(encoded_part: bytes) -> list[int]:
    """Return the expiry times of the hash fields in an encoded `Part`."""
    part = _decode(encoded_part)
    if not KINDS[part.kind].has_field_ttls:
        return []
    return [at_ms for number, _, values in part.trees if number == 1 for at_ms in values]


def copy_events(change: KeyChange) -> list[str]:
    """The `Command.event` of a command that stores a copy. That of a string is "set", paged or not."""
    return change.events(
        "restore" if as_string(change.now[VALUE] or change.before[VALUE]) is None else SET_EVENT
    )


def as_element_commands(args: list[bytes], *, any_size: bool = False) -> list[list[bytes]]:
    """Convert COMITY.TAKE into ordinary commands that a gossip keyspace supports. Others pass through.

    Raise `CommandError` for a value that gossip keyspaces cannot hold. With `any_size` (format 11),
    the elements stay in a COMITY.TAKE, which ignores the size limit of a collection. That is for copies from
    gossip, where concurrent adds can exceed the limit.
    """
    if args[0] != IMPORT_PART:
        return [args]
    part, key = _decode(args[3]), args[1]
    kind = KINDS[part.kind]
    add = TYPE_BY_KIND[kind].gossip_command
    if add is None or (kind.has_field_ttls and any(number for number, keys, _ in part.trees if keys)):
        raise CommandError(
            b"ERR '%b' is a %b, or has fields that expire, which the new replication mode does not support"
            % (key, kind.name)
        )
    commands = [[b"DEL", key]] if part.first else []
    places = [place for number, some, _ in part.trees if not number for place in some]
    values = [value for number, _, some in part.trees if not number for value in some]
    if any_size:
        elements = Part(part.kind, None, False, [(0, places, values)])
        commands.append([IMPORT_PART, key, b"0", _encode(elements)])
    elif places:
        commands.append(add(key, places, values))
    return [*commands, [b"PEXPIREAT", key, args[2]]] if args[2] != b"0" else commands


def split_into_parts(value: Value) -> Iterator[Part]:
    """Split a collection into parts of about `PART_BYTES`. A string is always one command."""
    part = Part(value.kind.number, value.metadata, True, [], value.order)
    size = 0
    for number, tree in enumerate(value.trees):
        for keys, values in tree.spans():
            if size > PART_BYTES and not value.kind.is_string:
                yield part
                part, size = Part(value.kind.number, value.metadata, False, []), 0
            part.trees.append((number, keys, values))
            size += sum(map(len, keys)) + ENTRY_BYTES * (len(keys) or len(values))
            size += sum([len(held) for held in values if held.__class__ is bytes])
    yield part


def _joined_runs(part: Part) -> Iterator[tuple[int, list[bytes], list[Any]]]:
    """Yield one run for each tree of a part."""
    for number, runs in groupby(part.trees, itemgetter(0)):
        _, keys, values = zip(*runs, strict=True)
        yield number, [*chain.from_iterable(keys)], [*chain.from_iterable(values)]


def stores_copy(apply: Apply) -> Apply:
    """Decorate a handler that stores a copy, so that nothing counts as expired in it if the group
    `keeps_expired_copies`.
    """

    @wraps(apply)
    def without_expiry(ctx: CommandContext, args: list[bytes]) -> bytes:
        if not ctx.keeps_expired_copies:
            return apply(ctx, args)
        now_ms, ctx.now_ms = ctx.now_ms, 0
        try:
            return apply(ctx, args)
        finally:
            ctx.now_ms = now_ms

    return without_expiry


@stores_copy
def import_part(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.TAKE key expires part: store the first or next part of a collection copied from
    another group.
    """
    try:
        part = _decode(args[3])
        kind = KINDS[part.kind]
    except msgspec.MsgspecError, KeyError:
        raise CommandError(MALFORMED) from None
    expires_ms = integer(args[2])
    if 0 < expires_ms <= ctx.now_ms:
        ctx.delete(args[1])
        return OK
    if check_copy := TYPE_BY_KIND[kind].check_copy:
        check_copy(ctx, args[1], part.facts)
    value = new_value(kind, ctx.rows) if part.first else ctx.for_update(args[1], kind)
    if any(number >= len(value.trees) for number, _, _ in part.trees):
        value.add_optional_trees()
    known_rows = len(ctx.rows.dirty)
    for number, keys, values in _joined_runs(part) if ctx.rows.allows_batches else part.trees:
        tree = value.trees[number]
        if not len(tree):
            tree.fill(keys, values)
        elif keys:
            tree.put_sorted(keys, values)
        elif tree.is_batch(len(values)):
            tree.extend(values)
        else:
            for held in values:
                tree.insert(len(tree), held)
    if ctx.rows.is_worth_encoding(value.element_count):
        ctx.rows.encode_leaves_after(known_rows)
    if not kind.has_field_ttls:  # `CommandContext.save` maintains the metadata of a hash.
        value.metadata = part.facts
    if part.first:
        value.order = part.order
        value.size, value.charged_weight = value.recompute_sizes(), value.weight
        ctx.put(args[1], value, expires_ms)
    ctx.save(args[1], value)
    return OK


def load_block(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.LOAD records key...: replace the keys with the records of a block; see `store.bulk.blocks`."""
    keys = args[2:]
    if ctx.txns.votes and ctx.txns.blocks(keys, writes=True):
        raise CommandError(b"TRYAGAIN a transaction has locked a key of this block; nothing was stored")
    load_records(ctx, keys, records_in(args))
    ctx.scanned_count += len(keys)  # The node ends its turn by this. A copy never ends the log entry.
    return OK


def export_key(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.GIVE key: return the commands that recreate the key in another group."""
    return encode_give_reply(copy_commands(args[1], ctx.cell(args[1])))


def encode_give_reply(commands: list[list[bytes]]) -> bytes:
    """Encode commands as a reply to COMITY.GIVE."""
    return bulk(_encode(commands))


def decode_give_reply(reply: bytes) -> list[list[bytes]]:
    """Decode the commands in a reply to COMITY.GIVE."""
    return _decode_commands(reply.partition(b"\r\n")[2][:-2])


def read_keys(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.SEE bytes version key...: return each key's version and the commands that recreate it.

    `bytes` limits the total size, and `version` is the catalogue version that routed the request.
    """
    if integer(args[2]) < ctx.frozen_version:
        return MOVED
    seen, left = [], integer(args[1])
    for key in args[3:]:
        cell = ctx.cell(key)
        left -= len(key) + (weight_of(key, cell[VALUE]) if cell is not None else 0)
        if left < 0:
            raise CommandError(TOO_LARGE % (key, integer(args[1])))
        seen.append((*ctx.version(key), [] if cell is None else copy_commands(key, cell)))
    return bulk(_encode(seen))


def freeze(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.SEAL version: freeze a migration source by rejecting requests routed by older catalogue
    versions.
    """
    ctx.frozen_version = max(ctx.frozen_version, integer(args[1]))
    return OK


def import_sessions(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.REMEMBER clients traces: import a migration source's client sessions and their tombstones."""
    try:
        clients, traces = _decode_clients(args[1]), _decode_traces(args[2])
    except msgspec.MsgspecError:
        raise CommandError(b"ERR malformed clients") from None
    for client, record in clients:
        ctx.clients.merge(client, record, ctx.now_ms)
    ctx.clients.expired.merge(traces, ctx.now_ms)
    return OK


def without_replies(args: list[bytes]) -> list[bytes]:
    """Return a COMITY.REMEMBER that records the same requests, but none of their replies."""
    clients = _decode_clients(args[1])
    for client, record in clients:
        record.answers = {sequence: (protocol, None) for sequence, (protocol, _) in record.answers.items()}
        for receipts in (record.receipts.own, record.receipts.inherited) if record.receipts else ():
            if not is_first_attempt(client, receipts):
                receipts[:] = [msgspec.structs.replace(each, reply=None) for each in receipts]
    return [args[0], msgspec.msgpack.encode(clients), args[2]]


def delete_migrated(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.GONE key...: delete keys that have migrated to another group."""
    for key in args[1:]:
        ctx.delete(key)
    return OK


def drop_replies(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.DROPREPLIES: drop the stored replies of a group whose sessions have migrated."""
    table = ctx.clients
    table.drop_all_replies(
        [client for client, row in table.rows.items() if not is_first_attempt(client, row.receipts or ())]
    )
    return OK


# fmt: off
COMMANDS = (
    command(
        "COMITY.SEAL version", 2, "write internal", freeze, "comity", "7.0.0",
        "Reject requests routed by an older catalogue version", min_format=FIRST,
    ),
    command(
        "COMITY.TAKE key expires part", 4, "write internal", import_part, "comity", "7.0.0",
        "Store a part of a migrated collection", key=(1, 1, 1), min_format=FIRST, event=copy_events,
    ),
    command(
        "COMITY.LOAD records key...", -3, "write internal", load_block, "comity", "7.0.0",
        "Store a block of records", key=(2, -1, 1), min_format=WITH_RECORD_BLOCKS, event=copy_events,
    ),
    command(
        "COMITY.GIVE key", 2, "readonly internal", export_key, "comity", "7.0.0",
        "Return the commands that recreate a key", key=(1, 1, 1), min_format=FIRST,
    ),
    command(
        "COMITY.SEE bytes version key...", -4, "readonly internal", read_keys, "comity", "7.0.0",
        "Return keys and their versions for speculative execution", key=(3, -1, 1), min_format=FIRST,
    ),
    command(
        "COMITY.REMEMBER clients traces", 3, "write internal", import_sessions, "comity", "7.0.0",
        "Import the client sessions of a migration source", min_format=FIRST,
    ),
    command(
        "COMITY.GONE key...", -2, "write internal", delete_migrated, "comity", "7.0.0",
        "Delete keys that have migrated", min_format=FIRST, event="",
    ),
    command(
        "COMITY.DROPREPLIES", 1, "write internal", drop_replies, "comity", "7.0.0",
        "Drop the stored replies of sessions that have migrated", min_format=WITH_GATEWAYS,
    ),
)
# fmt: on
