"""Batches that were evicted from the delta logs, and are kept on disk while a peer fetches the full state.

That peer needs every batch since its transfer began, from whichever replica it asks. The batches are stored
in numbered blocks. Their index is only in memory, so a restart deletes them.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator
from operator import itemgetter

import msgspec

from comity.protocols.gossip.records import BACKLOG_KEY, Logged, backlog_key, encode
from comity.replica.registers import DurabilityTracker

KEEP_NS = 30_000_000_000
"""How long the backlog outlives the last sign that a peer needs it."""
DELETED_PER_ROUND = 32
"""How many unneeded blocks one round of anti-entropy deletes."""

_decode_block = msgspec.msgpack.Decoder(list[Logged]).decode
_decode_numbers = msgspec.msgpack.Decoder(tuple[int, int]).decode


class _Run(msgspec.Struct):
    """One origin's batches with the write counters in (floor, last]."""

    floor: int
    last: int
    blocks: list[tuple[int, int]] = []
    """The last write counter and the number of each stored block."""
    tail: list[Logged] = []
    """The batches that do not fill a block yet."""
    tail_bytes: int = 0


class DeltaBacklog:
    """The evicted batches of all origins. `room_bytes` is `CoreContext.backlog_room_bytes`."""

    def __init__(self, disk: DurabilityTracker, block_bytes: int, room_bytes: Callable[[], int]) -> None:
        self._disk, self._block_bytes, self._room_bytes = disk, block_bytes, room_bytes
        self._runs: dict[int, _Run] = {}
        self._needed_until_ns = 0
        self._first, self._end = disk.recovered(BACKLOG_KEY, _decode_numbers, (0, 0))
        """The range of the stored blocks' numbers. Those below `_first_used` await their deletion."""
        self._first_used = self._end
        self._sizes: dict[int, int] = {}
        self.size_bytes = 0

    def on_peer_status(self, now_ns: int, is_ready: bool, vector: dict[int, int]) -> None:
        """Keep the backlog if a peer may be fetching the full state, or has yet to receive a part of it."""
        runs = self._runs
        if not is_ready or (runs and any(vector.get(origin, 0) < run.last for origin, run in runs.items())):
            self._needed_until_ns = now_ns + KEEP_NS

    def add(self, now_ns: int, logged: Logged) -> None:
        """Keep an evicted batch if a peer may need it. Without room for it, give up all."""
        if now_ns >= self._needed_until_ns:
            return
        batch = logged.batch
        run = self._runs.get(batch.origin)
        if run is None or run.last != batch.previous:
            run = self._runs[batch.origin] = _Run(batch.previous, batch.previous)
        run.tail.append(logged)
        run.last, run.tail_bytes = batch.last, run.tail_bytes + batch.size_bytes
        if run.tail_bytes < self._block_bytes:
            return
        data = encode(run.tail)
        if len(data) > self._room_bytes():
            self.clear()
            return
        number, self._end = self._end, self._end + 1
        self._disk.put(backlog_key(number), data)
        self._store_numbers()
        run.blocks.append((run.last, number))
        run.tail, run.tail_bytes = [], 0
        self._sizes[number] = len(data)
        self.size_bytes += len(data)

    def covers(self, origin: int, after: int, last: int) -> bool:
        """Return True if the origin's batches include those after the counter `after`, and end at `last`."""
        run = self._runs.get(origin)
        return run is not None and run.floor <= after and run.last == last

    def batches_after(self, origin: int, counter: int) -> Iterator[Logged]:
        """Yield an origin's batches with writes after `counter`, reading one block at a time."""
        run = self._runs[origin]
        for _, number in run.blocks[bisect_right(run.blocks, counter, key=itemgetter(0)) :]:
            block = self._disk.recovered(backlog_key(number), _decode_block, list[Logged]())
            yield from (each for each in block if each.batch.last > counter)
        yield from (each for each in run.tail if each.batch.last > counter)

    def clear(self) -> None:
        """Give up all batches."""
        self._runs, self._first_used = {}, self._end

    @property
    def has_unneeded_blocks(self) -> bool:
        """Whether blocks await their deletion."""
        return self._first < self._first_used

    def on_round(self, now_ns: int) -> None:
        """Delete some of the blocks that no peer needs."""
        if now_ns >= self._needed_until_ns:
            self.clear()
        if numbers := range(self._first, self._first_used)[:DELETED_PER_ROUND]:
            for number in numbers:
                self._disk.put(backlog_key(number), None)
                self.size_bytes -= self._sizes.pop(number, 0)
            self._first = numbers.stop
            self._store_numbers()

    def _store_numbers(self) -> None:
        self._disk.put(BACKLOG_KEY, encode((self._first, self._end)) if self._first < self._end else None)
