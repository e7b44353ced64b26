"""Divides a node's memory between its caches and buffers.

The shares are upper limits that are rarely all reached at once, and the size of Python objects is only
estimated. So `CacheGovernor` also measures the process, and shrinks the caches when it nears the budget.
"""

from dataclasses import dataclass
from enum import IntFlag

from comity.node.runtime.config import NodeLimits
from comity.store.cache_pool import UNLIMITED_BYTES
from comity.store.limits import StoreLimits
from comity.system.limits import MIN_CACHE_BYTES, usable_memory_bytes
from comity.units import MIB

MIN_MEMORY_BYTES = 128 * MIB
"""The lowest value of `memory_bytes`."""
PROGRAM_BYTES = 96 * MIB
"""The memory of the interpreter, the libraries and the threads."""
SHARD_CACHE_BYTES = 64 * MIB
"""The default size of a shard's key cache. It does not grow with the budget, because freeing a generation of
Python objects pauses the event loop in proportion to its size.
"""
BLOCK_CACHE_BYTES, VECTOR_CACHE_BYTES = 128 * MIB, 256 * MIB
"""The default sizes of these caches for each GiB of the budget."""
KEY_CACHES_DIVISOR = 4
"""The key caches together get the memory beyond `PROGRAM_BYTES`, divided by this."""
DIVISOR_BY_BOUND = {
    "flush_bytes": 64,
    "unflushed_bytes": 12,
    "unwritten_bytes": 16,
    "log_bytes": 8,
    "segment_bytes": 16,
    "retained_log_bytes": 16,
    "forwarded_bytes": 8,
    "backup_bytes": 8,
    "request_memory_bytes": 2,
    "input_bytes": 4,
    "output_bytes": 6,
    "script_cache_bytes": 64,
    "key_tracking_bytes": 16,
}
"""The default of each of these `NodeLimits` is at most the budget divided by its number."""


class DefaultBytes(IntFlag):
    """A size that the operator has not set, and that therefore follows the budget.

    Enums are the only subclasses of `int` that msgspec encodes, and a flag can have any value.
    """

    ZERO = 0
    __repr__ = int.__repr__


@dataclass(frozen=True, slots=True)
class MemoryBudget:
    """The memory of one node. `setting_bytes` is `memory_bytes`, or 0 for all that the process may use."""

    setting_bytes: int

    @property
    def total_bytes(self) -> int:
        """The size of the budget."""
        return self.setting_bytes or usable_memory_bytes()

    def default_bounds(self) -> dict[str, int]:
        """Return the defaults of the `NodeLimits` that depend on the budget."""
        full, total = NodeLimits(), self.total_bytes
        return {name: min(getattr(full, name), total // each) for name, each in DIVISOR_BY_BOUND.items()}

    def cache_bytes(self, setting: int, bytes_per_gib: int) -> int:
        """Return the size of a cache: its setting if that is explicit, and otherwise its share."""
        if not isinstance(setting, DefaultBytes):
            return setting
        share = max(MIN_CACHE_BYTES, bytes_per_gib * self.total_bytes // (1024 * MIB))
        # Without an explicit budget, other nodes may share the machine.
        return share if self.setting_bytes else min(share, bytes_per_gib)

    def store_limits(self, cache_bytes: int, vector_cache_bytes: int) -> StoreLimits:
        """Return the store's limits for these settings. Only an explicit budget limits an explicit size."""
        pool_bytes = (max(self.total_bytes, MIN_MEMORY_BYTES) - PROGRAM_BYTES) // KEY_CACHES_DIVISOR
        if isinstance(cache_bytes, DefaultBytes):
            cache_bytes = SHARD_CACHE_BYTES
        elif not self.setting_bytes:
            pool_bytes = UNLIMITED_BYTES
        return StoreLimits(
            cache_bytes=min(cache_bytes, pool_bytes),
            all_caches_bytes=pool_bytes,
            vector_cache_bytes=self.cache_bytes(vector_cache_bytes, VECTOR_CACHE_BYTES),
        )
