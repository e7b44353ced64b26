"""One size limit for the caches of all shards on a node.

Each cache has a hot and a cold generation. The pool ages them in turn, so together they behave like one large
cache: an idle shard's entries disappear, and a busy shard gets their memory. Nothing is reserved for a shard.
"""

from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Protocol

UNLIMITED_BYTES = 1 << 60
STEPS_PER_LIMIT = 32
"""The pool measures its caches this many times while they add as many bytes as its limit."""
MAX_STEP_BYTES = 8 << 20
"""A large pool measures them at least this often, because freeing objects pauses the event loop."""


class PooledCache(Protocol):
    """A cache with two generations."""

    rotated_at: int
    """The result of `CachePool.next_rotation` when the hot generation began."""

    def generation_bytes(self) -> tuple[int, int]:
        """Return the memory of the hot and of the cold generation."""

    def rotate(self) -> None:
        """Replace the cold generation by the hot one."""

    def drop_cold(self) -> None:
        """Empty the cold generation."""


class CachePool:
    """Evicts from the caches that `members` returns, whenever they outgrow `limit_bytes` together."""

    def __init__(self, limit_bytes: int, members: Callable[[], Iterable[PooledCache]]) -> None:
        self.limit_bytes = limit_bytes
        self.equal_share_bytes = limit_bytes
        """The limit, divided by the number of caches when they were last measured."""
        self._members = members
        self._room_bytes = 0
        """The bytes that may be added before the caches are measured again."""
        self._rotations = 0
        self.on_evicted: Callable[[Iterable[object]], None] = lambda _: None
        """Gets the values that a cache is about to evict. A driver may keep them, to free them in steps."""

    @property
    def used_bytes(self) -> int:
        """The memory of all caches."""
        return sum([sum(cache.generation_bytes()) for cache in self._members()])

    def next_rotation(self) -> int:
        """Return a number that is higher with each call."""
        self._rotations += 1
        return self._rotations

    def charge(self, size: int) -> None:
        """Count bytes that a cache adds. This may rotate any cache, including the caller."""
        self._room_bytes -= size
        if self._room_bytes < 0:
            self._make_room()

    def resize(self, limit_bytes: int) -> None:
        """Change the limit, and evict what exceeds it."""
        self.limit_bytes = limit_bytes
        self._make_room()

    def _make_room(self) -> None:
        """Keep the hot generations within half of the limit, and the cold ones within the rest."""
        self._room_bytes = min(self.limit_bytes // STEPS_PER_LIMIT, MAX_STEP_BYTES)
        target_bytes = self.limit_bytes - self._room_bytes
        caches = sorted(self._members(), key=attrgetter("rotated_at"))
        self.equal_share_bytes = self.limit_bytes // max(1, len(caches))
        sizes = [cache.generation_bytes()[0] for cache in caches]
        excess_bytes = sum(sizes) - target_bytes // 2 + self._room_bytes
        for cache, size in zip(caches, sizes, strict=True):
            if excess_bytes > 0 and size:
                cache.rotate()
                excess_bytes -= size - cache.generation_bytes()[0]
        excess_bytes = self.used_bytes - target_bytes
        for cache in sorted(caches, key=attrgetter("rotated_at")):
            if excess_bytes <= 0:
                break
            excess_bytes -= cache.generation_bytes()[1]
            cache.drop_cold()
