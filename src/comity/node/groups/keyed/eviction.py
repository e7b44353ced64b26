"""Eviction in leaderless keyspaces, by ordinary DELs.

Each replica scans its stored records in small steps. One pass yields the size of the shard, and during the
next pass the first reachable replica evicts the excess. If no replica has all keys, each evicts a share. The
limit is approximate: writes can exceed it for about two passes. The further they exceed it, the larger the
steps become. If the largest steps do not suffice, writes slow down.

Only the `allkeys-*` policies are supported. A DEL is unconditional, so under a `volatile-*` policy it could
delete a key whose TTL was just removed on another replica.
"""

from collections.abc import Collection

from comity.node.groups.internal_requests import submit_one_batch
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.log.victims import EVICT_ONE_IN
from comity.node.groups.memory_budget import MemoryBudget
from comity.replica.walks import PAUSE
from comity.store.compat.replies import ONE
from comity.store.leaderless.keyed_store import CLIENT
from comity.store.state.probe_keys import is_probe_key
from comity.store.state.write_back_cache import weight_of
from comity.units import MILLISECOND_NS

STEP_RECORDS, STEP_BYTES = 256, 4 << 20
"""The stored records that the scan reads in one step near the limit, and the most bytes that it reads."""
TOLERATED_FILL, MAX_SPEEDUP = 1.1, 64
"""Above this multiple of the limit the steps grow, and at 0.5 more they reach this multiple of their size."""
THROTTLED_FILL = 1.6
"""Above this multiple of the limit, writes slow down."""
HASHES = 1 << 64
STEP_NS = 10 * MILLISECOND_NS
"""The pause between two steps of a scan."""
PAUSE_NS = 100 * MILLISECOND_NS
"""The shortest pause between two scans of the shard while it is within its memory limit."""
PAUSE_FACTOR = 3
"""The pause between two scans of the shard, as a multiple of the last scan's duration. It bounds the CPU
spent on a large shard.
"""


class LeaderlessEviction:
    """The background task that keeps one replica of a leaderless shard near its `maxmemory`."""

    def __init__(self, replica: KeyedReplica) -> None:
        self.replica = replica
        self.budget: MemoryBudget | None = None
        self.weight = 0
        """The size of the whole shard in bytes, estimated from the last complete scan of this replica's
        records.
        """
        self._deleting = 0
        """The number of batches of DELs in flight."""
        self._speedup = 1
        """The size of the next step, as a multiple of `STEP_RECORDS`."""
        self._position: int | None = None
        """The key hash at which the current scan continues; None between scans."""
        self._counted_bytes = 0
        """The size of the live keys that the current scan has found and not evicted."""
        self._bytes_to_evict = 0
        """The bytes that the current scan still has to evict."""
        self._began_ns = 0
        """The time at which the latest scan began."""
        self._resume_ns = 0
        """The earliest time for the next scan, unless this replica has bytes to evict."""
        self._measured_at_record = -1
        """The number of the store's last WAL record when the last scan began. Until that number changes, the
        shard's size need not be measured again.
        """

    def configure(self, budget: MemoryBudget | None) -> None:
        """Set the memory budget to enforce. None disables eviction."""
        self.budget, self._bytes_to_evict = budget, 0

    def poll(self, now_ns: int, reachable: Collection[int]) -> int:
        """If it is time, scan the next stored records to measure the shard, and evict some if it is over its
        limit. Return the nanoseconds until the next call.
        """
        replica, budget = self.replica, self.budget
        if budget is None or replica.closed_reason or replica.is_catching_up:
            return PAUSE_NS
        if self._deleting:
            return STEP_NS
        if self._position is None:
            self._bytes_to_evict = self._share_of_excess(
                min(budget.excess_bytes(self), self.weight), reachable
            )
            is_measured = (
                replica.machine.applied == self._measured_at_record and not replica.waiting_for_capacity
            )
            if self._bytes_to_evict <= 0 and (now_ns < self._resume_ns or is_measured):
                return PAUSE_NS
            self._position, self._counted_bytes, self._began_ns = 0, 0, now_ns
            self._measured_at_record = replica.machine.applied
        start = self._position
        if not self._share_of_excess(1, reachable):
            self._speedup = 1  # Another replica evicts.
        weights, self._position = self._scan(start)
        # Hashes are uniform, so one step estimates the current size long before the pass has measured it.
        estimate = self._of_all_nodes(sum(weights.values())) * HASHES // ((self._position or HASHES) - start)
        fill = estimate * budget.shard_count / budget.limit
        overfill = fill - TOLERATED_FILL
        self._speedup = max(1, self._speedup // 2, min(MAX_SPEEDUP, int(2 * MAX_SPEEDUP * overfill)))
        self._evict(budget, weights)
        self.weight = max(self.weight, self._of_all_nodes(self._counted_bytes))
        # One large key can distort a step's estimate, so a pass must have counted an excess too.
        if fill > THROTTLED_FILL and budget.excess_bytes(self) > 0:
            # Another replica may be the one that evicts, so the fill is the only measure of its progress.
            replica.throttle.on_behind(now_ns, "eviction", max(1, len(weights) / EVICT_ONE_IN / fill**2))
        else:
            replica.throttle.on_caught_up("eviction")
        if self._position is None:
            self.weight = self._of_all_nodes(self._counted_bytes)
            pause_ns = max(PAUSE_NS, PAUSE_FACTOR * (now_ns - self._began_ns))
            is_overfull = self.weight * budget.shard_count > TOLERATED_FILL * budget.limit
            self._resume_ns = now_ns if is_overfull and budget.excess_bytes(self) > 0 else now_ns + pause_ns
        return STEP_NS

    def _share_of_excess(self, excess: int, reachable: Collection[int]) -> int:
        """Return how many of the shard's `excess` bytes this replica must evict."""
        nodes, own = self.replica.core.current.nodes, self.replica.context.node
        if self.replica.guarantees.replication_factor < len(nodes):
            # No replica has all keys, so each evicts some of its own.
            return -(-excess // len(nodes))
        first = next((node for node in nodes if node == own or node in reachable), None)
        return excess if first == own else 0

    def _of_all_nodes(self, local_bytes: int) -> int:
        """Return the size of a shard of which this replica holds `local_bytes`."""
        nodes = max(1, len(self.replica.core.current.nodes))
        return local_bytes * nodes // min(self.replica.guarantees.replication_factor, nodes)

    def _scan(self, start: int) -> tuple[dict[bytes, int], int | None]:
        """Read one step's records, and return the sizes of the live keys and the hash at which the next step
        begins (None at the end).
        """
        replica = self.replica
        found: dict[bytes, int] = {}
        read_bytes, last = 0, -1
        following = None
        for visited, (place, name, cell) in enumerate(replica.machine.peek_with_pauses(start)):
            is_full = visited >= STEP_RECORDS * self._speedup or read_bytes >= STEP_BYTES
            if name == PAUSE or (is_full and place != last):
                following = place
                break
            read_bytes, last = read_bytes + len(cell), place
            if name[:1] != CLIENT or is_probe_key(key := name[1:]):
                continue
            value = replica.core.client_value(cell)
            if value is not None and replica.semantics.exists(value, replica.context.wall_ms):
                found[key] = weight_of(key, value) + replica.semantics.paged_bytes(value)
            for older in replica.older_siblings(cell):
                found[key] = found.get(key, 0) + weight_of(key, older)
        self._counted_bytes += sum(found.values())
        return found, following

    def _evict(self, budget: MemoryBudget, weights: dict[bytes, int]) -> None:
        """Delete the keys that the eviction policy ranks lowest among those just scanned. `weights` has their
        sizes.
        """
        replica = self.replica
        if self._bytes_to_evict <= 0 or replica.rejection() is not None:
            return
        keys = list(weights)
        if (uses := replica.access_tracker) is not None:
            ranks = uses.lru_ranks if budget.policy.endswith("lru") else uses.lfu_ranks
            written = [replica.machine.written_at(CLIENT + key) for key in keys]
            keys.sort(key=dict(zip(keys, ranks(keys, written), strict=True)).__getitem__)
        victims: list[bytes] = []
        bytes_to_evict = self._bytes_to_evict
        for key in keys[: -(-len(keys) // EVICT_ONE_IN)]:
            if bytes_to_evict <= 0:
                break
            victims.append(key)
            bytes_to_evict -= weights[key]
        while victims:
            replica.context.timeout_extension.on_progress(0)
            self._deleting += 1
            accepted = submit_one_batch(replica, [[b"DEL", key] for key in victims], self._on_deleted)
            if not accepted:
                self._deleting -= 1
                return
            freed_bytes = sum(weights[key] for key in victims[:accepted])
            self._bytes_to_evict -= freed_bytes
            self._counted_bytes -= freed_bytes
            del victims[:accepted]

    def _on_deleted(self, replies: list[bytes]) -> None:
        self._deleting -= 1
        self.replica.context.changes.evicted_keys += replies.count(ONE)
        self._measured_at_record = -1  # A DEL may have failed, so the next pass has to measure again.
