"""The RDB encoding of streams: entries in listpacks, then metadata, groups and pending entries."""

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice

from comity.formats.errors import FormatError
from comity.store.errors import LimitError
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.listpack import encode_listpack
from comity.store.rdb.payloads import MAX_DUMP_BYTES
from comity.store.rdb.reading import Reader, skip_producers
from comity.store.rdb.writing import length, string
from comity.store.state.context import CommandContext
from comity.store.types.elements import check_count, check_decoded
from comity.store.types.streams.pel import STEP_IDS, PendingEntries
from comity.store.types.streams.state import (
    LAST_ID,
    UNKNOWN_READ_COUNT,
    ZERO_ID,
    Consumer,
    Group,
    StreamMetadata,
    make_id,
    metadata_of,
    pack,
    unpack,
)
from comity.store.values.value import STREAM, Value, new_value

RDB_STREAM_V3 = 21
"""The RDB type in which streams are written."""

ENTRIES_PER_LISTPACK = 100
"""The largest number of entries written to one listpack."""
LISTPACK_BYTES = 2 * MAX_DUMP_BYTES
"""Only a listpack with a single entry exceeds this size. Servers cannot load one of a gigabyte. No DUMP
before format 10 was this large, so those are as they were.
"""
DELETED, SAME_FIELDS = 1, 2
"""The flags of a stream entry in a listpack."""
INT64_LIMIT = 1 << 63
OWNER_OF_RELEASED = b""
"""The consumer that receives the pending entries that Redis's XNACK has released. XPENDING in Redis shows the
same name for them.
"""


def _encode_id(place: bytes) -> bytes:
    return length(int.from_bytes(place[:8], "big")) + length(int.from_bytes(place[8:], "big"))


def _encode_time(milliseconds: int) -> bytes:
    return milliseconds.to_bytes(8, "little", signed=True)


def _pack(found: list[tuple[bytes, bytes]], long_backlens: bool) -> bytes:
    """Encode entries as one listpack node, with IDs relative to the first."""
    master = found[0][0]
    first_ms, first_sequence = int.from_bytes(master[:8], "big"), int.from_bytes(master[8:], "big")
    elements: list[int | bytes] = [len(found), 0, 0, 0]
    for place, data in found:
        fields = unpack(data)
        elements += [0, _signed(int.from_bytes(place[:8], "big") - first_ms)]
        elements += [_signed(int.from_bytes(place[8:], "big") - first_sequence), len(fields) // 2, *fields]
        elements.append(len(fields) + 4)
    return string(master) + string(encode_listpack(elements, long_backlens=long_backlens))


def _signed(number: int) -> int:
    """Wrap a number to a signed 64-bit integer."""
    return (number + INT64_LIMIT) % (2 * INT64_LIMIT) - INT64_LIMIT


def check_pending_counts(ctx: CommandContext, value: Value) -> None:
    """Raise `CommandError` if a group has more pending entries than one command may list."""
    for group in metadata_of(value).groups.values():
        check_count(ctx, len(PendingEntries(value, group)))


def _nodes(value: Value) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the IDs and the stored entries of each listpack."""
    node: list[tuple[bytes, bytes]] = []
    size = 0
    for span in value.trees[0].spans():
        for entry in zip(*span, strict=True):
            if len(node) == ENTRIES_PER_LISTPACK or (node and size + len(entry[1]) > LISTPACK_BYTES):
                yield node
                node, size = [], 0
            node.append(entry)
            size += len(entry[1])
    if node:
        yield node


def pending_ids(pel: PendingEntries, consumer: Consumer | None = None) -> Iterator[list[bytes]]:
    """Yield the pending IDs of a consumer, or of its whole group, in lists of bounded length."""
    places = pel.scan(consumer, ZERO_ID, LAST_ID)
    return iter(lambda: list(islice(places, STEP_IDS)), [])


def to_rdb(value: Value, now_ms: int, flavor: Flavor | None) -> Iterator[bytes]:
    """See `DataType.to_rdb`."""
    tree, metadata = value.trees[0], metadata_of(value)
    yield bytes((RDB_STREAM_V3,))
    node_count = 0
    for _ in _nodes(value):
        node_count += 1
        yield b""  # The caller can empty the cache between pieces.
    yield length(node_count)
    for node in _nodes(value):
        yield _pack(node, long_backlens=flavor is None or flavor.is_old)
    first = tree.at(0)[0] if len(tree) else ZERO_ID
    yield length(len(tree)) + _encode_id(metadata.last) + _encode_id(first) + _encode_id(metadata.deleted)
    yield length(metadata.added) + length(len(metadata.groups))
    for name, group in metadata.groups.items():
        pel = PendingEntries(value, group)
        yield string(name) + _encode_id(group.last) + length(group.read % (2 * INT64_LIMIT))
        yield length(len(pel))
        for some in pending_ids(pel):
            records = pel.records(some).items()
            yield b"".join(
                [place + _encode_time(at_ms) + length(times) for place, (_, at_ms, times) in records]
            )
        yield length(len(group.consumers))
        for consumer_name, consumer in group.consumers.items():
            yield string(consumer_name) + _encode_time(consumer.seen_ms) + _encode_time(consumer.active_ms)
            yield length(pel.count_of(consumer))
            yield from map(b"".join, pending_ids(pel, consumer))


def node_entries(master: bytes, elements: Iterable[bytes]) -> Iterator[tuple[bytes, list[bytes]]]:
    """Yield (ID, alternating fields and values) for each undeleted entry of a listpack node. The node stores
    IDs relative to the ID `master`.
    """
    numbers = iter(elements)

    def number() -> int:
        return int(next(numbers))

    count, _, fields = number(), number(), [next(numbers) for _ in range(number())]
    number()
    first_ms, first_sequence = int.from_bytes(master[:8], "big"), int.from_bytes(master[8:], "big")
    while count:
        flags, later_ms, later = number(), number(), number()
        if flags & SAME_FIELDS:
            pairs = [part for field in fields for part in (field, next(numbers))]
        else:
            pairs = [next(numbers) for _ in range(2 * number())]
        number()
        if not flags & DELETED:
            count -= 1
            yield (
                make_id(
                    (first_ms + later_ms) % (2 * INT64_LIMIT), (first_sequence + later) % (2 * INT64_LIMIT)
                ),
                pairs,
            )


class _StreamReader(Reader):
    """An RDB reader with the field types of streams."""

    def id(self) -> bytes:
        """Read a stream ID stored as two lengths."""
        return make_id(self.length()[0], self.length()[0])

    def count(self) -> int:
        """Read a counter, which must fit in a signed 64-bit integer."""
        found = self.length()[0]
        if found >= INT64_LIMIT:
            raise FormatError("a count is out of range")
        return found


def _declared_length(reader: Reader) -> int:
    """Skip the nodes of a stream, and return the number of entries that follows them."""
    for _ in range(2 * reader.number()):
        reader.string_head(0)
    return reader.number()


def decode_stream(ctx: CommandContext, payload: Reader, revision: int) -> Value:
    """Decode a stream from a DUMP payload without its type and footer, or raise `FormatError`."""
    payload.check_count_ahead(_declared_length)
    value, reader = new_value(STREAM, ctx.rows), _StreamReader(payload.data)
    reader.check_count, reader.long_backlens = payload.check_count, payload.long_backlens
    try:
        return _read_stream(ctx, value, reader, revision)
    except LimitError:
        ctx.discard(value)
        raise
    except (FormatError, ValueError, OverflowError, StopIteration, RuntimeError, KeyError) as error:
        ctx.discard(value)
        raise FormatError(f"invalid stream: {error!r}") from None


def _read_stream(ctx: CommandContext, value: Value, reader: _StreamReader, revision: int) -> Value:
    tree, last, count, size = value.trees[0], b"", 0, 0
    for _ in range(reader.length()[0]):
        master = reader.string()
        places, entries = [], []
        elements = reader.listpack()
        for place, fields in node_entries(master, elements):
            if place <= last or len(master) != len(ZERO_ID):
                raise FormatError("the entry IDs are invalid or out of order")
            last = place
            places.append(place)
            entries.append(pack(fields))
            count, size = count + 1, size + len(entries[-1])
            if not count % ENTRIES_PER_LISTPACK:
                check_decoded(ctx, count, size)
        deque(elements, maxlen=0)  # The deleted entries at the end must be well-formed too.
        check_decoded(ctx, count, size)
        tree.put_sorted(places, entries)
    if reader.length()[0] != len(tree):
        raise FormatError("the number of entries differs from the stated length")
    metadata = StreamMetadata(last=reader.id(), added=len(tree))
    if revision >= 2:
        reader.id()
        metadata = metadata._replace(deleted=reader.id(), added=reader.count())
    if metadata.last < last:
        raise FormatError("an entry's ID exceeds the stream's last ID")
    for _ in range(reader.length()[0]):
        metadata = _read_group(reader, value, metadata, revision)
    if revision >= 4:
        skip_producers(reader)
    reader.expect_end()
    value.metadata = metadata
    return value


def _read_group(
    reader: _StreamReader, value: Value, metadata: StreamMetadata, revision: int
) -> StreamMetadata:
    """Read one consumer group into the stream, and return the updated metadata."""
    name, last = reader.string(), reader.id()
    if name in metadata.groups:
        raise FormatError("duplicate consumer group")
    read = reader.length()[0] if revision >= 2 else INT64_LIMIT
    number = metadata.numbers + 1
    group = Group(number, last, read if read < INT64_LIMIT else UNKNOWN_READ_COUNT, {})
    pending = {reader.take(16): (reader.time(), reader.count()) for _ in range(reader.item_count())}
    deliveries = []
    for _ in range(reader.length()[0]):
        number += 1
        consumer_name, seen_ms = reader.string(), reader.time()
        consumer = Consumer(number, seen_ms, reader.time() if revision >= 3 else seen_ms)
        if group.consumers.setdefault(consumer_name, consumer) is not consumer:
            raise FormatError("duplicate consumer")
        for _ in range(reader.length()[0]):
            place = reader.take(16)
            deliveries.append((place, consumer.number, *pending.pop(place)))
    for _ in range(reader.length()[0] if revision >= 5 else 0):
        if OWNER_OF_RELEASED not in group.consumers:
            number += 1
            group.consumers[OWNER_OF_RELEASED] = Consumer(number, 0, -1)
        place = reader.take(16)
        deliveries.append((place, group.consumers[OWNER_OF_RELEASED].number, *pending.pop(place)))
    if pending:
        raise FormatError("a pending entry has no consumer")
    PendingEntries(value, group).load(deliveries)
    return metadata._replace(groups={**metadata.groups, name: group}, numbers=number)
