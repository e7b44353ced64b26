"""The parts of a peer's state that wait on disk, beside the state that this replica serves.

Each part is a numbered record with a CRDT state for one key, and the parts of a key are linked. One write
commits them all. They are then merged in the background, and those of a key before any operation on it, so
clients see them appear at once. Nothing is indexed in memory.
"""

import msgspec

from comity.protocols.gossip.records import (
    NEWEST_PART_PREFIX,
    STAGING_KEY,
    StagedPart,
    StagingRecord,
    encode,
    part_key,
)
from comity.protocols.gossip.states import States
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

STEP_NS = 2 * MILLISECOND_NS
"""The pause between two steps of merging or deleting parts."""
PART_COST_BYTES = 1024
"""What a part counts towards the size of a step, besides its data."""

_decode_record = msgspec.msgpack.Decoder(StagingRecord).decode
_decode_part = msgspec.msgpack.Decoder(StagedPart).decode
_decode_number = msgspec.msgpack.Decoder(int).decode


class Staging:
    """Stores the parts of an incoming state, and then either merges or deletes them."""

    def __init__(self, states: States, step_bytes: int) -> None:
        self._states, self._disk, self._step_bytes = states, states.disk, step_bytes
        self.record = self._disk.recovered(STAGING_KEY, _decode_record, StagingRecord())
        self.is_merging = False
        """Whether committed parts have yet to be merged into their keys."""
        self.deadline_ns = NEVER
        """When `step` is due."""
        self._last_step_turn = 0

    def add(self, key: bytes, state: bytes) -> None:
        """Store a part, unless the key's local state has it. `save` must follow in the same turn."""
        if not self._states.semantics.covers(self._states.get(key), state):
            record, part = self.record, encode(StagedPart(key, state, self._newest_part(key)))
            self._disk.put(part_key(record.end), part)
            self._disk.put(NEWEST_PART_PREFIX + key, encode(record.end))
            record.end += 1

    def commit(self, now_ns: int) -> None:
        """End the transfer, and make its parts count as local state."""
        self.record.transfer = None
        self.save()
        self.schedule(now_ns)

    def discard(self, now_ns: int) -> None:
        """End the transfer, and give up all parts."""
        self.record.first_used = self.record.end
        self.commit(now_ns)

    def save(self) -> None:
        """Write `record`, or delete it if nothing is staged."""
        record = self.record
        is_needed = record.transfer is not None or record.first < record.end
        self._disk.put(STAGING_KEY, encode(record) if is_needed else None)

    def schedule(self, now_ns: int) -> None:
        """Update `is_merging` and `deadline_ns`."""
        record = self.record
        self.is_merging = record.transfer is None and record.first_used < record.end
        self.deadline_ns = now_ns + STEP_NS if self.is_merging or record.first < record.first_used else NEVER

    def step(self, now_ns: int) -> None:
        """Merge or delete the oldest parts, unless the disk has not synced the previous step yet."""
        record, room_bytes = self.record, self._step_bytes
        if self._disk.synced >= self._last_step_turn:
            end = record.end if self.is_merging else record.first_used
            while record.first < end and room_bytes > 0:
                part = self._take(record.first)
                room_bytes -= PART_COST_BYTES + (len(part.state) if part else 0)
                record.first += 1
                if self._disk.cells.full:
                    break
            record.first_used = max(record.first_used, record.first)
            self.save()
            self._last_step_turn = self._disk.turn
        self.schedule(now_ns)

    def merge_all(self) -> None:
        """Merge all committed parts now, regardless of the storage budget."""
        if self.is_merging:
            for number in range(self.record.first_used, self.record.end):
                self._take(number)

    def merge_key(self, key: bytes) -> bool:
        """Merge the committed parts of a key. Return False if this turn's storage budget is spent."""
        while not self._disk.cells.full:
            number = self._newest_part(key)
            if number < self.record.first_used or self._take(number) is None:
                return True
        return False

    def _newest_part(self, key: bytes) -> int:
        return self._disk.recovered(NEWEST_PART_PREFIX + key, _decode_number, -1)

    def _take(self, number: int) -> StagedPart | None:
        """Remove the oldest or newest part of a key, and merge it unless it was discarded."""
        part = self._disk.recovered(part_key(number), _decode_part, None)
        if part is None:
            return None
        self._disk.put(part_key(number), None)
        if self._newest_part(part.key) == number:
            has_more = part.previous >= self.record.first
            self._disk.put(NEWEST_PART_PREFIX + part.key, encode(part.previous) if has_more else None)
        if number >= self.record.first_used:
            self._states.apply(part.key, part.state)
            self._states.queue_if_collectable(part.key)
        return part
