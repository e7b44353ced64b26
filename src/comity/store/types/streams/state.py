"""What a stream is made of, and what ids mean.

An id is 16 bytes, milliseconds and a sequence, so that ids sort as bytes. Beside the entries a stream
remembers its
`Facts`; groups and consumers have numbers, by which what is pending lies in the second tree: by group and id,
with who has it, and by consumer and id.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec

from comity.formats.resp import array
from comity.store.context import CommandContext
from comity.store.errors import CommandError
from comity.store.replies import bulk
from comity.store.types.elements import few, gathered
from comity.store.values.tree import Tree
from comity.store.values.value import STREAM, Value

ZERO_ID = bytes(16)
LAST_ID = b"\xff" * 16
MOST = (1 << 64) - 1
INVALID = b"ERR Invalid stream ID specified as stream command argument"
UNKNOWN = -1
"""Of how many entries a group has read."""


class Consumer(NamedTuple):
    """Who reads for a group."""

    number: int
    seen_ms: int
    """When it last asked."""
    active_ms: int
    """When it last got something, -1 for never."""


class Group(NamedTuple):
    """Consumers that share the entries of a stream."""

    number: int
    last: bytes
    """The id delivered last."""
    read: int
    """How many entries that were, `UNKNOWN` where some were deleted."""
    consumers: dict[bytes, Consumer]


class Facts(NamedTuple):
    """Beside the entries of a stream. Never changed, but replaced: a flush may be writing it."""

    last: bytes = ZERO_ID
    deleted: bytes = ZERO_ID
    """The highest id that was ever deleted."""
    added: int = 0
    """How many entries there ever were."""
    groups: dict[bytes, Group] = {}  # noqa: RUF012 - never changed
    numbers: int = 0
    """How many groups and consumers there ever were."""


def facts_of(value: Value) -> Facts:
    """Those of a stream, as they were or as they came from the disk."""
    held = value.facts
    if held.__class__ is Facts:
        return held
    if held is None:
        return Facts()
    last, deleted, added, groups, numbers = held
    return Facts(last, deleted, added, {name: _group(group) for name, group in groups.items()}, numbers)


def _group(held: list[Any]) -> Group:
    number, last, read, consumers = held
    return Group(number, last, read, {name: Consumer(*consumer) for name, consumer in consumers.items()})


def stream(ctx: CommandContext, key: bytes) -> tuple[Tree, Facts] | None:
    """(entries, facts) of a stream, to be read; None where there is none."""
    value = ctx.value(key, STREAM)
    return None if value is None else (value.trees[0], facts_of(value))


# -- ids


def made(milliseconds: int, sequence: int) -> bytes:
    """An id."""
    return (milliseconds << 64 | sequence).to_bytes(16, "big")


def text_of(place: bytes) -> bytes:
    """An id as people read it."""
    return b"%d-%d" % (int.from_bytes(place[:8], "big"), int.from_bytes(place[8:16], "big"))


def number(text: bytes) -> int:
    """One half of an id."""
    if not text.isdigit() or len(text) > 20 or int(text) > MOST:
        raise CommandError(INVALID)
    return int(text)


def id_of(text: bytes, sequence: int = 0) -> bytes:
    """What is written there. sequence: where only the milliseconds are."""
    milliseconds, dash, rest = text.partition(b"-")
    return made(number(milliseconds), number(rest) if dash else sequence)


def next_id(place: bytes) -> bytes:
    """The one after it."""
    return (int.from_bytes(place, "big") + 1).to_bytes(16, "big")


def previous_id(place: bytes) -> bytes:
    """The one before it."""
    return (int.from_bytes(place, "big") - 1).to_bytes(16, "big")


def ends(start: bytes, end: bytes) -> tuple[bytes, bytes]:
    """(first id, last id) of a range such as - and (5."""
    if start in (b"-", b"+"):
        first = ZERO_ID if start == b"-" else LAST_ID
    elif start[:1] == b"(":
        first = id_of(start[1:])
        if first == LAST_ID:
            raise CommandError(b"ERR invalid start ID for the interval")
        first = next_id(first)
    else:
        first = id_of(start)
    if end in (b"-", b"+"):
        last = ZERO_ID if end == b"-" else LAST_ID
    elif end[:1] == b"(":
        last = id_of(end[1:], MOST if b"-" not in end else 0)
        if last == ZERO_ID:
            raise CommandError(b"ERR invalid end ID for the interval")
        last = previous_id(last)
    else:
        last = id_of(end, MOST)
    return first, last


# -- entries

Entry = tuple[bytes, bytes]
"""(id, packed fields and values)."""

pack = msgspec.msgpack.Encoder().encode
unpack = msgspec.msgpack.Decoder(list[bytes]).decode


def between(tree: Tree, first: bytes, last: bytes, count: int, reverse: bool = False) -> list[Entry]:
    """So many entries of a range from its beginning or its end, all where the count is negative."""
    start, stop = tree.rank(first), tree.rank(last + b"\0")
    if count >= 0:
        start, stop = (max(start, stop - count), stop) if reverse else (start, min(stop, start + count))
    few(stop - start)
    found = (
        [pair for span in tree.spans(start, stop) for pair in zip(*span, strict=True)] if start < stop else []
    )
    return found[::-1] if reverse else found


def entry(place: bytes, fields: bytes | None, ctx: CommandContext) -> bytes:
    """An entry, encoded for a client; None for the fields of one that is deleted."""
    shown = ctx.null_array if fields is None else array([bulk(each) for each in unpack(fields)])
    return array([bulk(text_of(place)), shown])


def entries(found: list[Entry], ctx: CommandContext) -> bytes:
    """Several of them."""
    return gathered(ctx, len(found), (entry(place, fields, ctx) for place, fields in found))


# -- how many entries there were


def has_gap(tree: Tree, facts: Facts, after: bytes) -> bool:
    """Whether something was deleted behind an id, which then tells nothing of how many entries there were."""
    deleted = facts.deleted
    return deleted != ZERO_ID and after <= deleted and len(tree) > 0 and tree.at(0)[0] <= deleted


def counted(tree: Tree, facts: Facts, place: bytes) -> int:
    """How many entries there ever were up to an id, `UNKNOWN` where that cannot be said."""
    if not facts.added:
        return 0
    if not len(tree) and place <= facts.last:
        return facts.added
    if place != ZERO_ID and place < facts.deleted:
        return UNKNOWN
    if place >= facts.last:
        return facts.added if place == facts.last else UNKNOWN
    first = tree.at(0)[0] if len(tree) else ZERO_ID
    if place > first or (facts.deleted != ZERO_ID and facts.deleted >= first):
        return UNKNOWN
    return facts.added - len(tree) + (place == first)
