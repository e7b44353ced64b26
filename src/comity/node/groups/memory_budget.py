"""The `maxmemory` of one keyspace, divided among its shards without coordination.

Each shard is entitled to an equal share. A node that holds every shard knows the total, so it lets a shard
exceed its share while the keyspace as a whole is within the limit.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from comity.keyspaces.options import AnyProtocol, is_external, is_log_replicated

EMPTY_KEYSPACE_BYTES = 8 << 10
"""The size that is reported for a keyspace without keys."""


class SizedShard(Protocol):
    """A shard whose size this node knows."""

    @property
    def weight(self) -> int:
        """The approximate size of the shard's keys and values, in bytes."""


@dataclass(eq=False)
class MemoryBudget:
    """A keyspace's `maxmemory` limit and eviction policy, with the number of its shards and those that are
    local.
    """

    limit: int
    policy: str
    shard_count: int = 1
    local_shards: list[SizedShard] = field(default_factory=list)
    """The shards that this node serves from its own replicas."""
    is_current: Callable[[], bool] = field(kw_only=True)
    """Returns whether the node is sure that no newer limit or policy has replaced these."""

    def excess_bytes(self, shard: SizedShard) -> int:
        """Return the number of bytes that `shard` must evict; zero or less if it need not evict."""
        room = self.limit - EMPTY_KEYSPACE_BYTES
        over = shard.weight - room // self.shard_count
        if over > 0 and len(self.local_shards) == self.shard_count:
            return min(over, self._total() - room)
        return over

    def is_full(self, shard: SizedShard) -> bool:
        """Return True if `shard` is over the limit, so that it must reject new data unless it can evict."""
        if len(self.local_shards) == self.shard_count:
            return self._total() > self.limit - EMPTY_KEYSPACE_BYTES
        return self.excess_bytes(shard) > 0

    def _total(self) -> int:
        """Return the bytes that the local shards use together."""
        return sum([shard.weight for shard in self.local_shards])


def is_enforced(protocol: AnyProtocol, policy: str) -> bool:
    """Return whether a replication mode enforces `maxmemory` with this eviction policy."""
    return is_log_replicated(protocol) or (policy.startswith("allkeys") and not is_external(protocol))
