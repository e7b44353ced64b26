"""Stream IDs and stream metadata.

An ID is 16 big-endian bytes (milliseconds, sequence), so IDs sort as bytes. The code calls an encoded ID a
`place`. Groups and consumers are stored in `StreamMetadata`. Each has a number, which prefixes its pending
entries in the stream's second tree.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from comity.formats.resp import array, simple
from comity.store.command import Apply
from comity.store.compat.arguments import arity_error
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError
from comity.store.state.context import CommandContext
from comity.store.types.elements import array_reply, check_count
from comity.store.values.tree import Tree
from comity.store.values.value import STREAM, Value

ZERO_ID = bytes(16)
LAST_ID = b"\xff" * 16
"""The highest possible stream ID."""
NODE_ENTRIES = 100
"""The number of entries in one node of a Redis stream. Approximate (`~`) trimming emulates these nodes."""

ENTRY_REPLY_BYTES = 32
"""About what the ID and the framing of an entry add to its packed fields in a reply."""

MAX_ID_PART = (1 << 64) - 1
INVALID_ID_ERROR = b"ERR Invalid stream ID specified as stream command argument"
UNKNOWN_READ_COUNT = -1
"""The value of `Group.read` when the number of entries read is not known."""


class Consumer(NamedTuple):
    """A consumer in a stream's consumer group."""

    number: int
    """The ID that prefixes the consumer's pending entries."""
    seen_ms: int
    """The time of its last attempt to read or claim, or of its creation if it has made none."""
    active_ms: int
    """The time of its last successful read or claim, or -1 for never."""


class Group(NamedTuple):
    """A consumer group, whose consumers share the entries of a stream."""

    number: int
    """The ID that prefixes the group's pending entries."""
    last: bytes
    """The ID after which the group reads new entries: the last one delivered, unless a command has set it."""
    read: int
    """The number of entries that the group has read, or `UNKNOWN_READ_COUNT`, for example after deletions."""
    consumers: dict[bytes, Consumer]


class StreamMetadata(NamedTuple):
    """The metadata of a stream. It is replaced, never mutated, because a flush may be encoding it."""

    last: bytes = ZERO_ID
    """The ID of the last entry added, unless XSETID has overridden it. New entries must have a higher one."""
    deleted: bytes = ZERO_ID
    """The highest ID that XDEL, XDELEX or XACKDEL has deleted, unless XSETID has overridden it. Trimming does
    not change it.
    """
    added: int = 0
    """The number of entries ever added."""
    groups: dict[bytes, Group] = {}  # noqa: RUF012 - never changed
    numbers: int = 0
    """The number of groups and consumers ever created, from which their numbers are allocated."""


def metadata_of(value: Value) -> StreamMetadata:
    """Return a stream's metadata, converting it from its decoded msgpack form if needed."""
    held = value.metadata
    return held if held.__class__ is StreamMetadata else decode_metadata(held)


def decode_metadata(held: Any) -> StreamMetadata:
    """Convert any form of a stream's `Value.metadata`."""
    if held is None:
        return StreamMetadata()
    last, deleted, added, groups, numbers = held
    return StreamMetadata(
        last, deleted, added, {name: _decode_group(group) for name, group in groups.items()}, numbers
    )


def _decode_group(held: list[Any]) -> Group:
    number, last, read, consumers = held
    return Group(number, last, read, {name: Consumer(*consumer) for name, consumer in consumers.items()})


def stream(ctx: CommandContext, key: bytes) -> tuple[Tree, StreamMetadata] | None:
    """Return the (entry tree, metadata) of a stream for reading, or None if the key does not exist."""
    value = ctx.value(key, STREAM)
    return None if value is None else (value.trees[0], metadata_of(value))


def run_subcommand(
    ctx: CommandContext, args: list[bytes], table: Mapping[bytes, tuple[Apply, int, int]], syntax: str
) -> bytes:
    """Run XGROUP or XINFO. `table` has each subcommand's handler, and its least and most arguments."""
    name, sub = args[0].upper(), args[1].upper()
    if sub == b"HELP" and len(args) == 2:
        return array([simple(f"{name.decode()} {each.decode()} {syntax}") for each in table])
    if sub != b"HELP" and sub not in table:
        raise CommandError(b"ERR unknown subcommand '%b'. Try %b HELP." % (args[1][:128], name))
    if sub == b"HELP" or not table[sub][1] <= len(args) <= table[sub][2]:
        raise arity_error(b"%b|%b" % (name, sub))
    return table[sub][0](ctx, args)


# -- ids


def make_id(milliseconds: int, sequence: int) -> bytes:
    """Encode a stream ID as 16 bytes."""
    return (milliseconds << 64 | sequence).to_bytes(16, "big")


def format_id(place: bytes) -> bytes:
    """Format a stream ID as `milliseconds-sequence`."""
    return b"%d-%d" % divmod(int.from_bytes(place[:16], "big"), 1 << 64)


def parse_id_part(text: bytes) -> int:
    """Parse one half of a stream ID as an unsigned 64-bit integer."""
    if not text.isdigit() or len(text) > 20 or int(text) > MAX_ID_PART:
        raise CommandError(INVALID_ID_ERROR)
    return int(text)


def parse_id_number(text: bytes, sequence: int = 0) -> int:
    """Parse a stream ID as one 128-bit number, using `sequence` if the text has only the milliseconds."""
    milliseconds, dash, rest = text.partition(b"-")
    if len(text) <= 20 and milliseconds.isdigit() and rest.isdigit():  # Neither part is too large.
        return int(milliseconds) << 64 | int(rest)
    return parse_id_part(milliseconds) << 64 | (parse_id_part(rest) if dash else sequence)


def parse_id(text: bytes, sequence: int = 0) -> bytes:
    """Parse and encode a stream ID, using `sequence` if the text has only the milliseconds."""
    return parse_id_number(text, sequence).to_bytes(16, "big")


def next_id(place: bytes) -> bytes:
    """Return the next higher stream ID."""
    return (int.from_bytes(place, "big") + 1).to_bytes(16, "big")


def previous_id(place: bytes) -> bytes:
    """Return the next lower stream ID."""
    return (int.from_bytes(place, "big") - 1).to_bytes(16, "big")


def parse_id_range(start: bytes, end: bytes) -> tuple[bytes, bytes]:
    """Parse range bounds such as `-` and `(5` into an inclusive pair of stream IDs."""
    if start in (b"-", b"+"):
        first = ZERO_ID if start == b"-" else LAST_ID
    elif start[:1] == b"(":
        first = parse_id(start[1:])
        if first == LAST_ID:
            raise CommandError(b"ERR invalid start ID for the interval")
        first = next_id(first)
    else:
        first = parse_id(start)
    if end in (b"-", b"+"):
        last = ZERO_ID if end == b"-" else LAST_ID
    elif end[:1] == b"(":
        last = parse_id(end[1:], MAX_ID_PART if b"-" not in end else 0)
        if last == ZERO_ID:
            raise CommandError(b"ERR invalid end ID for the interval")
        last = previous_id(last)
    else:
        last = parse_id(end, MAX_ID_PART)
    return first, last


# -- entries

Entry = tuple[bytes, bytes]
"""(id, packed fields and values)."""

pack = msgspec.msgpack.Encoder().encode
"""Encodes an entry's fields and values for storage."""
unpack = msgspec.msgpack.Decoder(list[bytes]).decode
"""Decodes an entry's stored fields and values."""


def entries_between(
    ctx: CommandContext, tree: Tree, first: bytes, last: bytes, count: int, reverse: bool = False
) -> list[Entry]:
    """Return up to `count` (-1 for all) entries from `first` to `last`, starting at the end if `reverse`."""
    start, stop = tree.rank(first), tree.rank(last + b"\0")
    if count >= 0:
        start, stop = (max(start, stop - count), stop) if reverse else (start, min(stop, start + count))
    check_count(ctx, stop - start)
    found = (
        [pair for span in tree.spans(start, stop) for pair in zip(*span, strict=True)] if start < stop else []
    )
    return found[::-1] if reverse else found


def fields_of(tree: Tree, places: list[bytes]) -> list[bytes | None]:
    """Return the packed fields of each of the sorted IDs, or None for a deleted entry."""
    return list(map(tree.lookup(places).get, places))


def entry_reply(place: bytes, fields: bytes | None, ctx: CommandContext) -> bytes:
    """Encode a stream entry as a reply. `fields` is None for a deleted entry."""
    shown = ctx.null_array if fields is None else array([bulk(each) for each in unpack(fields)])
    return array([bulk(format_id(place)), shown])


def entries_reply(found: list[Entry], ctx: CommandContext) -> bytes:
    """Encode stream entries as an array reply."""
    return array_reply(ctx, len(found), (entry_reply(place, fields, ctx) for place, fields in found))


# -- entry counts, for consumer group lag


def has_deletions_from(tree: Tree, metadata: StreamMetadata, after: bytes) -> bool:
    """Return True if an entry at or after the ID `after` may have been deleted, in which case a consumer
    group's count of entries read is unreliable.
    """
    deleted = metadata.deleted
    return deleted != ZERO_ID and after <= deleted and len(tree) > 0


def entries_up_to(tree: Tree, metadata: StreamMetadata, place: bytes) -> int:
    """Return the number of entries ever added up to the ID `place`, or `UNKNOWN_READ_COUNT`."""
    if not metadata.added:
        return 0
    if not len(tree) and place <= metadata.last:
        return metadata.added
    if place != ZERO_ID and place < metadata.deleted:
        return UNKNOWN_READ_COUNT
    if place >= metadata.last:
        return metadata.added if place == metadata.last else UNKNOWN_READ_COUNT
    first = tree.at(0)[0] if len(tree) else ZERO_ID
    if place > first or (metadata.deleted != ZERO_ID and metadata.deleted >= first):
        return UNKNOWN_READ_COUNT
    return metadata.added - len(tree) + (place == first)


def in_whole_nodes(count: int, length: int, added: int) -> int:
    """Return how many of the oldest `count` entries approximate trimming removes: Redis removes only whole
    nodes. The stream has `length` entries, and has had `added` in total.
    """
    if 0 < count < length:
        count -= (added - length + count) % NODE_ENTRIES
    return count if count > 0 else 0  # noqa: FURB136 - `max` is slower


def last_seen_ms(value: object, group_name: bytes, consumer_name: bytes) -> int:
    """Return when a stream has last seen a consumer. Return 0 if it has not, or the value is no stream."""
    if not (isinstance(value, Value) and value.kind is STREAM):
        return 0
    group = metadata_of(value).groups.get(group_name)
    consumer = group.consumers.get(consumer_name) if group is not None else None
    return 0 if consumer is None else consumer.seen_ms


def undelivered_entries(value: object, group: bytes) -> int:
    """Estimate the lag of a consumer group in a key's value. It is 0 only if there is nothing to deliver."""
    if type(value) is not Value or value.kind is not STREAM:
        return 0
    stream = metadata_of(value)
    if (readers := stream.groups.get(group)) is None or readers.last >= stream.last:
        return 0
    return 1 if readers.read == UNKNOWN_READ_COUNT else max(1, stream.added - readers.read)
