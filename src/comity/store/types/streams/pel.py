"""The pending entries list (PEL): entries delivered to a consumer group but not acknowledged."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from operator import itemgetter

import msgspec

from comity.store.state.context import CommandContext
from comity.store.types.elements import check_count
from comity.store.types.large_sort import large_sorted
from comity.store.types.streams.state import LAST_ID, ZERO_ID, Consumer, Group
from comity.store.values.tree import MIN_BATCH_ENTRIES
from comity.store.values.value import Value

DeliveryRecord = tuple[int, int, int]
"""(consumer number, time of the last delivery, delivery count)."""

_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(DeliveryRecord).decode
_unpack_array = msgspec.msgpack.Decoder(list[DeliveryRecord]).decode
_delivery_ms = itemgetter(1)

ANY_TIME_MS = 1 << 64
"""A time that is later than every delivery."""
STEP_IDS = 4096
"""A long list of IDs is looked up this many at a time."""


def in_steps(places: list[bytes], size: int = 0) -> Iterator[list[bytes]]:
    """Yield consecutive parts of a list of IDs, with at most `size` each if that is not 0."""
    size = min(size or STEP_IDS, STEP_IDS)
    return (places[at : at + size] for at in range(0, len(places), size))


def _prefixed(prefix: bytes, places: list[bytes]) -> list[bytes]:
    return [prefix + place for place in places]


def _unpack_all(packed: list[bytes]) -> list[DeliveryRecord]:
    """Decode records in one call, as the items of a MessagePack array."""
    return _unpack_array(b"\xdd" + len(packed).to_bytes(4, "big") + b"".join(packed))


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

    def positions(self, consumer: Consumer | None, first: bytes = ZERO_ID, last: bytes = LAST_ID) -> range:
        """Return where the tree has the IDs from `first` to `last`, inclusive, of one consumer or of all."""
        prefix = self.prefix if consumer is None else self._prefix_of(consumer.number)
        return range(self.tree.rank(prefix + first), self.tree.rank(prefix + last + b"\0"))

    def deliveries(
        self, consumer: Consumer | None, positions: range, until_ms: int = ANY_TIME_MS
    ) -> Iterator[tuple[bytes, DeliveryRecord]]:
        """Yield the ID and the record of each entry at `positions` whose last delivery is no later than
        `until_ms`, reading only as far as needed.
        """
        skip = len(self.prefix)
        for keys, packed in (self._owned_spans if consumer else self.tree.spans)(
            positions.start, positions.stop
        ):
            records = _unpack_all(packed)
            if records and min(map(_delivery_ms, records)) <= until_ms:
                for key, record in zip(keys, records, strict=True):
                    if _delivery_ms(record) <= until_ms:
                        yield key[skip:], record

    def _owned_spans(self, start: int, stop: int) -> Iterator[tuple[list[bytes], list[bytes]]]:
        """Like `Tree.spans` in the index by consumer, but with the records that the index by ID has."""
        prefix, skip, size = self.prefix, len(self.prefix), MIN_BATCH_ENTRIES
        while start < stop:
            keys = [prefix + key[skip:] for key in self.tree.span_keys(start, min(stop, start + size))]
            yield keys, list(map(self.tree.lookup(keys).__getitem__, keys))
            start, size = start + size, min(2 * size, STEP_IDS)

    def __len__(self) -> int:
        return len(self.positions(None))

    def bounds(self) -> tuple[bytes, bytes]:
        """Return the lowest and the highest pending id. The group must have one."""
        start, skip = self.tree.rank(self.prefix), len(self.prefix)
        return self.tree.at(start)[0][skip:], self.tree.at(start + len(self) - 1)[0][skip:]

    def scan(self, consumer: Consumer | None, first: bytes, last: bytes) -> Iterator[bytes]:
        """Yield the pending ids in a range, of one consumer or of all, reading only as far as needed."""
        found, skip = self.positions(consumer, first, last), len(self.prefix)
        for keys, _ in self.tree.spans(found.start, found.stop):
            yield from (key[skip:] for key in keys)

    def count_of(self, consumer: Consumer) -> int:
        """Return the number of entries pending for a consumer."""
        return len(self.positions(consumer))

    def ids_of_consumer(
        self,
        ctx: CommandContext,
        consumer: Consumer,
        first: bytes = ZERO_ID,
        last: bytes = LAST_ID,
        count: int = -1,
    ) -> list[bytes]:
        """Return up to `count` (-1 for all) of a consumer's pending IDs from `first` to `last`, inclusive."""
        found, skip = self.positions(consumer, first, last)[: None if count < 0 else count], len(self.prefix)
        check_count(ctx, len(found))
        return [key[skip:] for key in self.tree.span_keys(found.start, found.stop)] if found else []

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
