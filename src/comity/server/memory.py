"""Tunes Python's garbage collector and the C allocator for a server process."""

import gc
import sys
import time
from collections.abc import Callable

from comity.store.cache_pool import CachePool
from comity.system.calls import (
    anonymous_bytes,
    heap_bytes,
    limit_malloc_arenas,
    resident_bytes,
    set_malloc_thresholds,
    trim_heap,
)

TRIM_THRESHOLD_BYTES = 64 << 20
"""The amount of freed memory that malloc keeps instead of returning it to the system."""
MMAP_THRESHOLD_BYTES = 32 << 20
"""The smallest allocation that gets its own mmap. This is the largest value that glibc allows."""
RECLAIM_INTERVAL_S = 20.0
"""The shortest time between two passes of `MemoryReclaimer`."""
RECLAIM_TIME_SHARE = 0.002
"""The largest share of the time that those passes may take."""
MAX_POSTPONEMENT_S = 60.0
"""How long a full collection waits for large requests to end. It would visit all their objects."""
URGENCY = 20
"""The factor by which passes are more frequent while memory is short."""
RECLAIM_GROWTH = 1.05
"""The factor by which memory use must have grown for a trim, or for a collection while memory is short."""
UNEXPLAINED_GROWTH = 1.5
"""The factor by which it must otherwise have grown for a collection, apart from caches and buffers."""
CACHED_BYTES_PER_BLOCK = 48
"""A key cache takes at most one of Python's memory blocks for this many bytes of its size."""
BLOCKS_PER_ELEMENT = 24
"""A full collection takes as long for this many memory blocks as a command takes for one element."""
MIN_ARENAS, MAX_ARENAS, BUDGET_BYTES_PER_ARENA = 2, 8, 512 << 20
"""Each of malloc's arenas keeps its own free memory. By default there are eight for each CPU of the host."""
TRIM_DIVISOR = 32
"""An arena keeps at most the memory budget divided by this at its end."""
HIGH_WATER, LOW_WATER = 0.8, 0.7
"""The fractions of the budget above which the key caches shrink, and below which they grow again."""
GOVERNOR_STEPS = 8
"""The caches change by their full size divided by this, which is also their smallest size."""
GOVERNOR_INTERVAL_S = 0.5
MAX_GROWTH_BYTES_PER_S = 256 << 20
"""A process is measured less often while it could not reach `HIGH_WATER` at this rate."""
REQUEST_COPIES, ARGUMENT_OVERHEAD_BYTES = 3, 192
"""A request needs this many times its size, and this much more for each argument."""
_NEVER = (1 << 31) - 1


def tune_gc() -> None:
    """Leave full collections to `MemoryReclaimer`, and exempt the existing objects from them. Call this
    before replicas exist, because an exempt one could never be freed.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000, 2, _NEVER)


def tune_allocator(budget_bytes: int) -> None:
    """Make malloc reuse large freed blocks instead of returning them to the kernel.

    The kernel zeroes fresh pages, which costs more than copying a stored value into them.
    """
    kept_bytes = min(TRIM_THRESHOLD_BYTES, budget_bytes // TRIM_DIVISOR)
    set_malloc_thresholds(kept_bytes, min(MMAP_THRESHOLD_BYTES, kept_bytes // 2))
    limit_malloc_arenas(max(MIN_ARENAS, min(MAX_ARENAS, budget_bytes // BUDGET_BYTES_PER_ARENA)))


def has_room(budget_bytes: int, needed_bytes: int = 0) -> bool:
    """Return whether the process could grow by `needed_bytes` and stay within `HIGH_WATER`."""
    return anonymous_bytes() + needed_bytes <= HIGH_WATER * budget_bytes


class CacheGovernor:
    """Shrinks the key caches while the process is close to its budget, whatever has taken the memory.

    They also give up the share of the budget that `connection_bytes` takes. Connections are charged to the
    caches and not to requests, so that no client is refused because of them.
    """

    def __init__(
        self, budget_bytes: int, pool: CachePool, connection_bytes: Callable[[], int] = lambda: 0
    ) -> None:
        self._budget_bytes, self._pool, self._connection_bytes = budget_bytes, pool, connection_bytes
        self._full_bytes = pool.limit_bytes
        self._steps = GOVERNOR_STEPS
        self._trimmed_bytes = 0
        """The size of the process after the last trim, or 0 if there was none since `poll`."""

    def poll(self) -> float:
        """Measure the process and resize the caches. Return the seconds until the next call is due."""
        self._trimmed_bytes = 0
        high_bytes, steps = HIGH_WATER * self._budget_bytes, self._steps
        if (used_bytes := anonymous_bytes()) > high_bytes:
            steps = max(1, steps // 2)
        elif used_bytes < LOW_WATER * self._budget_bytes:
            steps = min(GOVERNOR_STEPS, steps + 1)
        if steps != self._steps or self._limit_bytes(steps) != self._pool.limit_bytes:
            self._resize(steps)
        return max(GOVERNOR_INTERVAL_S, (high_bytes - used_bytes) / MAX_GROWTH_BYTES_PER_S)

    def make_room(self, arguments: int, size: int) -> bool:
        """Shrink the caches and trim the heap if a request with this many arguments and bytes would take the
        process above `HIGH_WATER`. It grows too quickly for `poll`.

        Return True if the request is so large that other memory should be freed too, at most once per `poll`.
        """
        needed_bytes = REQUEST_COPIES * size + ARGUMENT_OVERHEAD_BYTES * arguments
        if has_room(self._budget_bytes, needed_bytes):
            return False
        is_first = not self._trimmed_bytes
        self._resize(1)  # Even if they are small already, a flush may have refilled them.
        self._trim_if_grown()
        return is_first and needed_bytes > (1 - HIGH_WATER) * self._budget_bytes

    def on_long_turn(self) -> None:
        """Trim the heap while a turn takes the process above `HIGH_WATER`. Python's small objects cannot use
        the memory that malloc keeps, such as that of a request's buffers.
        """
        if self.is_tight:
            self._trim_if_grown()

    def on_freed(self, size: int) -> None:
        """Trim the heap if the further copies of a request need the room. They are too large to use the many
        small blocks that it has freed.
        """
        if not has_room(self._budget_bytes, REQUEST_COPIES * size):
            self._trim()

    def _trim_if_grown(self) -> None:
        if anonymous_bytes() > self._trimmed_bytes + self._budget_bytes // TRIM_DIVISOR:
            self._trim()

    def _trim(self) -> None:
        trim_heap()
        self._trimmed_bytes = anonymous_bytes()

    def _resize(self, steps: int) -> None:
        self._steps = steps
        self._pool.resize(self._limit_bytes(steps))

    def _limit_bytes(self, steps: int) -> int:
        taken_steps = GOVERNOR_STEPS * self._connection_bytes() // self._budget_bytes
        return self._full_bytes * max(1, min(steps, GOVERNOR_STEPS - taken_steps)) // GOVERNOR_STEPS

    @property
    def is_reduced(self) -> bool:
        """Whether the caches have had to shrink."""
        return self._steps < GOVERNOR_STEPS

    @property
    def is_tight(self) -> bool:
        """Whether the process is above `HIGH_WATER`."""
        return not has_room(self._budget_bytes)


class MemoryReclaimer:
    """Frees the memory that a long-running process would otherwise keep.

    Python starts a full collection by counting objects, which in a steady state almost never happens. Old
    objects with reference cycles, such as a dropped replica with its log and cache, would then stay. And
    each of malloc's per-thread arenas keeps the most memory that it has ever needed.

    A full collection cannot be interrupted, and its length grows with the caches. So it needs a reason:
    something was dropped, memory is short, or the process has grown by more than `cached_bytes` (the key
    caches), `buffer_bytes` (the most that other caches and buffers take) and `connection_bytes` explain. It
    is first reported to `announce`, like a command on that many elements; see `TimeoutExtension.on_progress`.
    """

    def __init__(
        self,
        now_s: float,
        announce: Callable[[int], object] = lambda _: None,
        cached_bytes: Callable[[], int] = lambda: 0,
        buffer_bytes: int = 0,
        connection_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        self._connection_bytes = connection_bytes
        self._announce, self._cached_bytes, self._buffer_bytes = announce, cached_bytes, buffer_bytes
        self._has_garbage = self._is_count_due = False
        self._is_trim_due = False
        """Whether the last trim may have come during a burst, whose memory was still in use."""
        self._urgent_due_s = self._checked_s = now_s
        self._due_s = now_s + RECLAIM_INTERVAL_S
        self._allocated = _allocated()
        """The result of `_allocated` after the last collection."""
        self._resident_bytes = resident_bytes()
        """The size of the process after the heap was last trimmed."""

    def on_dropped(self) -> None:
        """Make the next pass free a large object with reference cycles."""
        self._has_garbage = True

    def poll(self, now_s: float, is_urgent: bool = False, has_large_requests: bool = False) -> None:
        """If a pass is due at this monotonic time, collect garbage and trim the heap as far as needed."""
        if now_s < (self._urgent_due_s if is_urgent else self._due_s):
            return
        began_s = time.thread_time()
        # Counting the allocations takes milliseconds, so the size of the process comes first.
        is_larger = is_urgent or resident_bytes() > RECLAIM_GROWTH * self._resident_bytes
        needs_trim = is_larger or self._is_trim_due
        self._is_trim_due = is_larger or (self._is_trim_due and has_large_requests)
        self._is_count_due |= is_larger
        if not has_large_requests or now_s - self._checked_s >= MAX_POSTPONEMENT_S:
            self._checked_s = now_s
            if self._has_garbage or (self._is_count_due and self._has_grown(is_urgent)):
                self._announce(_allocated()[0] // BLOCKS_PER_ELEMENT)
                gc.collect()
                self._allocated, self._has_garbage, needs_trim = _allocated(), False, True
            self._is_count_due = False
        if needs_trim:
            trim_heap()
            self._resident_bytes = resident_bytes()
        self._due_s = now_s + max(RECLAIM_INTERVAL_S, (time.thread_time() - began_s) / RECLAIM_TIME_SHARE)
        self._urgent_due_s = now_s + (self._due_s - now_s) / URGENCY

    def _has_grown(self, is_urgent: bool) -> bool:
        blocks, heap = _allocated()
        if not is_urgent:
            blocks -= (cached_bytes := self._cached_bytes()) // CACHED_BYTES_PER_BLOCK
            heap -= cached_bytes + self._buffer_bytes + self._connection_bytes()
        factor = RECLAIM_GROWTH if is_urgent else UNEXPLAINED_GROWTH
        return blocks > factor * self._allocated[0] or heap > factor * self._allocated[1]


def _allocated() -> tuple[int, int]:
    """Return the number of Python's memory blocks, and the bytes that malloc has handed out."""
    return sys.getallocatedblocks(), heap_bytes()[0]
