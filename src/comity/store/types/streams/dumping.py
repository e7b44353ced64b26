"""Streams in dumps: entries in listpacks, then the facts, the groups and what is pending."""

from __future__ import annotations

from collections.abc import Iterator

from comity.formats.errors import FormatError
from comity.store.context import CommandContext
from comity.store.rdb.listpack import listpack, packed
from comity.store.rdb.reading import Reader
from comity.store.rdb.writing import length, string
from comity.store.types.streams.pel import PendingEntries
from comity.store.types.streams.state import (
    UNKNOWN,
    ZERO_ID,
    Consumer,
    Facts,
    Group,
    facts_of,
    made,
    pack,
    unpack,
)
from comity.store.values.value import STREAM, Value, new_value

OLDEST, COUNTED, NEWEST = 15, 19, 21
FORMS = (OLDEST, COUNTED, NEWEST)
"""The first bytes of dumps of streams; the later ones tell more."""
VERSION = 11
"""Of the newest: Redis 7.2 and later read them."""

ENTRIES = 100
"""Of one listpack."""
DELETED, SAME_FIELDS = 1, 2
"""Flags of an entry."""
MOST_READ = 1 << 63


def _id(place: bytes) -> bytes:
    return length(int.from_bytes(place[:8], "big")) + length(int.from_bytes(place[8:], "big"))


def _time(milliseconds: int) -> bytes:
    return milliseconds.to_bytes(8, "little", signed=True)


def _pack(found: list[tuple[bytes, bytes]]) -> bytes:
    """Some entries, whose ids are told from the first one's on."""
    master = found[0][0]
    first_ms, first_sequence = int.from_bytes(master[:8], "big"), int.from_bytes(master[8:], "big")
    elements: list[int | bytes] = [len(found), 0, 0, 0]
    for place, data in found:
        fields = unpack(data)
        elements += [0, _signed(int.from_bytes(place[:8], "big") - first_ms)]
        elements += [_signed(int.from_bytes(place[8:], "big") - first_sequence), len(fields) // 2, *fields]
        elements.append(len(fields) + 4)
    return string(master) + string(packed(elements))


def _signed(number: int) -> int:
    """The same in 64 bits."""
    return (number + MOST_READ) % (2 * MOST_READ) - MOST_READ


def written(value: Value) -> bytes:
    """A stream without the footer of its dump."""
    tree, facts = value.trees[0], facts_of(value)
    starts = range(0, len(tree), ENTRIES)
    parts = [bytes((NEWEST,)), length(len(starts))]
    for start in starts:
        spans = tree.spans(start, min(start + ENTRIES, len(tree)))
        parts.append(_pack([pair for span in spans for pair in zip(*span, strict=True)]))
    first = tree.at(0)[0] if len(tree) else ZERO_ID
    parts += [length(len(tree)), _id(facts.last), _id(first), _id(facts.deleted), length(facts.added)]
    parts.append(length(len(facts.groups)))
    for name, group in facts.groups.items():
        waiting = PendingEntries(value, group)
        places = waiting.all()
        parts += [string(name), _id(group.last), length(group.read % (2 * MOST_READ)), length(len(places))]
        for place in places:
            _, at_ms, times = waiting.get(place)
            parts += [place, _time(at_ms), length(times)]
        parts.append(length(len(group.consumers)))
        for who, consumer in group.consumers.items():
            own = waiting.of(consumer)
            parts += [string(who), _time(consumer.seen_ms), _time(consumer.active_ms), length(len(own)), *own]
    return b"".join(parts)


def _entries(master: bytes, elements: list[bytes]) -> Iterator[tuple[bytes, list[bytes]]]:
    """(id, fields and values) of what is in a listpack."""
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
                made((first_ms + later_ms) % (2 * MOST_READ), (first_sequence + later) % (2 * MOST_READ)),
                pairs,
            )


class _Stream(Reader):
    """What a dump of a stream says."""

    def id(self) -> bytes:
        """Two numbers."""
        return made(self.length()[0], self.length()[0])

    def count(self) -> int:
        """A number that others can be added to."""
        found = self.length()[0]
        if found >= MOST_READ:
            raise FormatError("a count that is none")
        return found

    def time(self) -> int:
        """Unix milliseconds."""
        return int.from_bytes(self.take(8), "little", signed=True)


def read(ctx: CommandContext, data: bytes) -> Value:
    """A stream from a dump without its footer. Raises `FormatError`."""
    value = new_value(STREAM, ctx.rows)
    try:
        return _read(value, _Stream(data[1:]), data[0])
    except (FormatError, ValueError, OverflowError, StopIteration, RuntimeError, KeyError) as error:
        ctx.discard(value)
        raise FormatError(f"a stream that is none: {error!r}") from None


def _read(value: Value, reader: _Stream, form: int) -> Value:
    tree, last = value.trees[0], b""
    for _ in range(reader.length()[0]):
        master = reader.string()
        for place, fields in _entries(master, listpack(reader.string())):
            if place <= last or len(master) != len(ZERO_ID):
                raise FormatError("ids that do not rise")
            last = place
            tree.put(place, pack(fields))
    if reader.length()[0] != len(tree):
        raise FormatError("another number of entries than it says")
    facts = Facts(last=reader.id(), added=len(tree))
    if form > OLDEST:
        reader.id()
        facts = facts._replace(deleted=reader.id(), added=reader.count())
    if facts.last < last:
        raise FormatError("entries behind the last one")
    for _ in range(reader.length()[0]):
        facts = _group(reader, value, facts, form)
    if reader.at != len(reader.data):
        raise FormatError("more than a stream")
    value.facts = facts
    return value


def _group(reader: _Stream, value: Value, facts: Facts, form: int) -> Facts:
    """The facts with one group more."""
    name, last = reader.string(), reader.id()
    if name in facts.groups:
        raise FormatError("a group that is there twice")
    read = reader.length()[0] if form > OLDEST else MOST_READ
    number = facts.numbers + 1
    group = Group(number, last, read if read < MOST_READ else UNKNOWN, {})
    pending = {reader.take(16): (reader.time(), reader.count()) for _ in range(reader.length()[0])}
    waiting = PendingEntries(value, group)
    for _ in range(reader.length()[0]):
        number += 1
        who, seen_ms = reader.string(), reader.time()
        consumer = Consumer(number, seen_ms, reader.time() if form == NEWEST else seen_ms)
        if group.consumers.setdefault(who, consumer) is not consumer:
            raise FormatError("a consumer that is there twice")
        for _ in range(reader.length()[0]):
            place = reader.take(16)
            waiting.deliver(place, consumer, *pending.pop(place))
    if pending:
        raise FormatError("entries that are pending for nobody")
    return facts._replace(groups={**facts.groups, name: group}, numbers=number)
