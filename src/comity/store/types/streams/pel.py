"""The pending entries list (PEL): entries delivered to a consumer group but not acknowledged."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from comity.store.state.context import CommandContext
from comity.store.types.elements import check_count
from comity.store.types.streams.state import LAST_ID, ZERO_ID, Consumer, Group
from comity.store.values.value import Value

DeliveryRecord = tuple[int, int, int]
"""(consumer number, time of the last delivery, delivery count)."""

_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(DeliveryRecord).decode


class PendingEntries:
    """One consumer group's PEL in the stream's second tree, indexed by ID and by (consumer, ID)."""

    def __init__(self, value: Value, group: Group) -> None:
        self.tree = value.trees[1]
        self.prefix = b"\0" + group.number.to_bytes(8, "big")
        """The prefix of the tree keys that index the group's pending entries by ID."""
        self.consumer_numbers = [consumer.number for consumer in group.consumers.values()]

    @staticmethod
    def _prefix_of(consumer: int) -> bytes:
        """Return the prefix of the tree keys that index the pending entries of the consumer with
        this number.
        """
        return b"\1" + consumer.to_bytes(8, "big")

    def _ids_between(
        self, ctx: CommandContext, prefix: bytes, first: bytes, last: bytes, count: int
    ) -> list[bytes]:
        start, stop = self.tree.rank(prefix + first), self.tree.rank(prefix + last + b"\0")
        if count >= 0:
            stop = min(stop, start + count)
        check_count(ctx, stop - start)
        return [key[len(prefix) :] for key in self.tree.span_keys(start, stop)] if start < stop else []

    def __len__(self) -> int:
        return self.tree.rank(self.prefix + LAST_ID + b"\0") - self.tree.rank(self.prefix)

    def bounds(self) -> tuple[bytes, bytes]:
        """Return the lowest and the highest pending id. The group must have one."""
        start, skip = self.tree.rank(self.prefix), len(self.prefix)
        return self.tree.at(start)[0][skip:], self.tree.at(start + len(self) - 1)[0][skip:]

    def scan(self, consumer: Consumer | None, first: bytes, last: bytes) -> Iterator[bytes]:
        """Yield the pending ids in a range, of one consumer or of all, reading only as far as needed."""
        prefix = self.prefix if consumer is None else self._prefix_of(consumer.number)
        start, stop = self.tree.rank(prefix + first), self.tree.rank(prefix + last + b"\0")
        for keys, _ in self.tree.spans(start, stop):
            yield from (key[len(prefix) :] for key in keys)

    def count_of(self, consumer: Consumer) -> int:
        """Return the number of entries pending for a consumer."""
        prefix = self._prefix_of(consumer.number)
        return self.tree.rank(prefix + LAST_ID + b"\0") - self.tree.rank(prefix)

    def ids_of_group(
        self, ctx: CommandContext, first: bytes = ZERO_ID, last: bytes = LAST_ID, count: int = -1
    ) -> list[bytes]:
        """Return up to `count` (-1 for all) of the group's pending IDs from `first` to `last`, inclusive."""
        return self._ids_between(ctx, self.prefix, first, last, count)

    def ids_of_consumer(
        self,
        ctx: CommandContext,
        consumer: Consumer,
        first: bytes = ZERO_ID,
        last: bytes = LAST_ID,
        count: int = -1,
    ) -> list[bytes]:
        """Return up to `count` (-1 for all) of a consumer's pending IDs from `first` to `last`, inclusive."""
        return self._ids_between(ctx, self._prefix_of(consumer.number), first, last, count)

    def get(self, place: bytes) -> DeliveryRecord:
        """Return the delivery record of the ID `place`, which must be pending."""
        found: DeliveryRecord = _unpack(self.tree.get(self.prefix + place))
        return found

    def __contains__(self, place: bytes) -> bool:
        return self.prefix + place in self.tree

    def deliver(self, place: bytes, consumer: Consumer, at_ms: int, times: int) -> None:
        """Record an entry as pending for `consumer`, replacing any previous owner."""
        self.acknowledge(place)
        self.tree.put(self.prefix + place, _pack((consumer.number, at_ms, times)))
        self.tree.put(self._prefix_of(consumer.number) + place, b"")

    def acknowledge(self, place: bytes) -> bool:
        """Remove an ID from the PEL, and return True if it was pending."""
        held = self.tree.get(self.prefix + place)
        if held is None:
            return False
        self.tree.remove(self.prefix + place)
        self.tree.remove(self._prefix_of(_unpack(held)[0]) + place)
        return True

    def remove_consumer(self, consumer: Consumer) -> int:
        """Remove all of a consumer's pending entries, and return their number."""
        places = list(self.scan(consumer, ZERO_ID, LAST_ID))
        for place in places:
            self.acknowledge(place)
        return len(places)

    def clear(self) -> None:
        """Remove all pending entries of the group."""
        for prefix in (self.prefix, *map(self._prefix_of, self.consumer_numbers)):
            self.tree.cut(self.tree.rank(prefix), self.tree.rank(prefix + LAST_ID + b"\0"))
