"""The last timestamp of each lane in which this node has written a key that it does not hold.

A record is needed until no replica has its key, not even as a tombstone. New records trigger the search for
needless ones, so that the number of records stays in proportion to the number of keys.
"""

from itertools import islice

from comity.protocols.quorum.local_store import LocalStore
from comity.protocols.quorum.messages import Ask
from comity.protocols.quorum.outbox import MessageOutbox
from comity.protocols.quorum.versions import Copy, decode_copy, encode_copy
from comity.replica import NodeId
from comity.replica.walks import PAUSE, walk_with_pauses

LANE_KEY_PREFIX = b"l"
NEW_RECORDS_PER_SWEEP = 32
MAX_CHECKS_PER_SWEEP = 4 * NEW_RECORDS_PER_SWEEP
MAX_CHECKS = 4096


class LaneRecords:
    """Stores each record as a copy without values."""

    def __init__(self, copies: LocalStore, outbox: MessageOutbox) -> None:
        self.copies, self.outbox = copies, outbox
        self.checks: dict[int, tuple[bytes, bytes, set[NodeId]]] = {}
        """By query number: a storage key, its record, and the replicas that may still have the key."""
        self._new_count = 0
        self._cursor: int | None = None
        """The hash at which the next sweep starts. The first starts anywhere, so restarts favour no keys."""

    def get(self, key: bytes) -> dict[int, int]:
        """Return the last timestamp of each lane."""
        record = decode_copy(self.copies.cells.get(LANE_KEY_PREFIX + key))
        return {lane: stamp for lane, stamp, _ in record.entries}

    def put(self, key: bytes, stamps: dict[int, int]) -> None:
        """Store a record, which is durable before the write that it describes leaves this node."""
        if not self.get(key):
            self._new_count += 1
            if self._new_count % NEW_RECORDS_PER_SWEEP == 0:
                self._sweep(self.copies.hash_of(key) if self._cursor is None else self._cursor)
        record = Copy(tuple((lane, stamp, ()) for lane, stamp in sorted(stamps.items())))
        self.copies.disk.put(LANE_KEY_PREFIX + key, encode_copy(record))
        self.outbox.awaited_turn = self.copies.disk.turn

    def _sweep(self, start: int) -> None:
        """Query the replicas of the next keys whose writes can no longer be in a message or a hint."""
        copies, size, limit = self.copies, 0, len(self.checks) + MAX_CHECKS_PER_SWEEP
        options, self._cursor = copies.options, 0
        for count, (position, name, cell) in enumerate(walk_with_pauses(copies.cells, start)):
            is_full = count >= options.build_keys or size >= options.sync_bytes or len(self.checks) >= limit
            if is_full or name == PAUSE:
                self._cursor = position
                break
            size += len(cell)
            if name[:1] == LANE_KEY_PREFIX and not copies.within_grace(decode_copy(cell)):
                number = copies.stamps.next_id()
                peers = [node for node in copies.placement.replicas(name[1:]) if node != copies.node]
                self.checks[number] = name, cell, set(peers)
                for peer in peers:
                    self.outbox.batch_for(peer).asks.append(Ask(number, name[1:], False))
        for number in list(islice(self.checks, max(0, len(self.checks) - MAX_CHECKS))):
            del self.checks[number]

    def on_answer(self, node: NodeId, number: int, cell: bytes | None) -> None:
        """Count a response to one of the `checks`, and erase the record if no replica has the key."""
        name, record, waiting = self.checks[number]
        waiting.discard(node)
        if cell is not None or not waiting:
            del self.checks[number]
            is_absent = cell is None and not self.copies.get(name[1:]).entries
            if is_absent and self.copies.cells.get(name) == record:
                self.copies.disk.put(name, None)
