"""The pending entries list (PEL): entries delivered to a consumer group but not acknowledged."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

import msgspec

from comity.store.state.context import CommandContext
from comity.store.types.elements import check_count
from comity.store.types.large_sort import large_sorted
from comity.store.types.streams.state import LAST_ID, ZERO_ID, Consumer, Group
from comity.store.values.value import Value

DeliveryRecord = tuple[int, int, int]
"""(consumer number, time of the last delivery, delivery count)."""

_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(DeliveryRecord).decode

STEP_IDS = 4096
"""A long list of IDs is looked up this many at a time."""


def in_steps(places: list[bytes], size: int = 0) -> Iterator[list[bytes]]:
    """Yield consecutive parts of a list of IDs, with at most `size` each if that is not 0."""
    size = min(size or STEP_IDS, STEP_IDS)
    return (places[at : at + size] for at in range(0, len(places), size))


def _prefixed(prefix: bytes, places: list[bytes]) -> list[bytes]:
    return [prefix + place for place in places]


class PendingEntries:
    """One consumer group's PEL in the stream's second tree, indexed by ID and by (consumer, ID)."""

    def __init__(self, value: Value, group: Group) -> None:
        self.tree = value.trees[1]
        self.prefix = b"\0" + group.number.to_bytes(8, "big")
        """The prefix of the tree keys that index the group's pending entries by ID."""
        self._consumers = group.consumers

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
        self._deliver(place, consumer.number, at_ms, times)

    def _deliver(self, place: bytes, owner: int, at_ms: int, times: int) -> None:
        self.acknowledge(place)
        self.tree.put(self.prefix + place, _pack((owner, at_ms, times)))
        self.tree.put(self._prefix_of(owner) + place, b"")

    def acknowledge(self, place: bytes) -> bool:
        """Remove an ID from the PEL, and return True if it was pending."""
        held = self.tree.get(self.prefix + place)
        if held is None:
            return False
        self.tree.remove(self.prefix + place)
        self.tree.remove(self._prefix_of(_unpack(held)[0]) + place)
        return True

    def records(self, places: list[bytes]) -> dict[bytes, DeliveryRecord]:
        """Return the delivery records of those of the sorted IDs that are pending, in order."""
        keys = _prefixed(self.prefix, places)
        found = map(self.tree.lookup(keys).get, keys)
        return {place: _unpack(held) for place, held in zip(places, found, strict=True) if held is not None}

    def deliver_all(self, places: list[bytes], consumer: Consumer, at_ms: int, times: list[int]) -> None:
        """Call `deliver` for each of the sorted, distinct IDs, with its number of deliveries in `times`."""
        if not self.tree.is_batch(len(places)):
            for place, count in zip(places, times, strict=True):
                self._deliver(place, consumer.number, at_ms, count)
            return
        packed = {count: _pack((consumer.number, at_ms, count)) for count in set(times)}
        if replaced := self.tree.put_sorted(
            _prefixed(self.prefix, places), [packed[count] for count in times]
        ):
            skip = len(self.prefix)
            owners = [(key[skip:], _unpack(held)[0]) for key, held in replaced.items()]
            self._remove_from_owners([each for each in owners if each[1] != consumer.number])
        self.tree.put_sorted(_prefixed(self._prefix_of(consumer.number), places), [b""] * len(places))

    def load(self, deliveries: list[tuple[bytes, int, int, int]]) -> None:
        """Fill an empty PEL from its IDs, each of which is followed by its `DeliveryRecord`."""
        if not self.tree.is_batch(len(deliveries)):
            for each in deliveries:
                self._deliver(*each)
            return
        deliveries = large_sorted(deliveries)
        keys = [self.prefix + each[0] for each in deliveries]
        self.tree.put_sorted(keys, [_pack(each[1:]) for each in deliveries])
        keys = large_sorted([self._prefix_of(owner) + place for place, owner, _, _ in deliveries])
        self.tree.put_sorted(keys, [b""] * len(keys))

    def acknowledge_all(self, places: list[bytes]) -> None:
        """Call `acknowledge` for each of the sorted IDs."""
        if not self.tree.is_batch(len(places)):
            for place in places:
                self.acknowledge(place)
            return
        owners = [(place, record[0]) for place, record in self.records(places).items()]
        self.tree.remove_all([self.prefix + place for place, _ in owners])
        self._remove_from_owners(owners)

    def _remove_from_owners(self, owners: Iterable[tuple[bytes, int]]) -> None:
        """Remove sorted IDs, each given with the number of its consumer, from the index by consumer."""
        by_owner: defaultdict[int, list[bytes]] = defaultdict(list)
        for place, owner in owners:
            by_owner[owner].append(place)
        for owner, places in by_owner.items():
            self.tree.remove_all(_prefixed(self._prefix_of(owner), places))

    def remove_consumer(self, consumer: Consumer) -> int:
        """Remove all of a consumer's pending entries, and return their number."""
        prefix = self._prefix_of(consumer.number)
        start, stop = self.tree.rank(prefix), self.tree.rank(prefix + LAST_ID + b"\0")
        places = [key[len(prefix) :] for key in self.tree.span_keys(start, stop)]
        if self.tree.is_batch(len(places)):
            self.tree.cut(start, stop)
            self.tree.remove_all(_prefixed(self.prefix, places))
        else:
            self.acknowledge_all(places)
        return len(places)

    def clear(self) -> None:
        """Remove all pending entries of the group."""
        for prefix in (self.prefix, *[self._prefix_of(each.number) for each in self._consumers.values()]):
            self.tree.cut(self.tree.rank(prefix), self.tree.rank(prefix + LAST_ID + b"\0"))
