"""Eviction in log-replicated keyspaces that have a `maxmemory` limit.

The leader chooses the victims from random samples and writes them to the log, so all replicas evict the same
keys.
"""

from __future__ import annotations

from itertools import islice

from xxhash import xxh3_64_intdigest

from comity.node.groups.internal_requests import submit
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.memory_budget import EMPTY_KEYSPACE_BYTES, MemoryBudget
from comity.store.commands.eviction import NAME
from comity.store.engines.layout import HASH_BYTES, Cell
from comity.store.state.expiry import Entry, ExpiryIndex
from comity.store.state.key_versions import INDEX_MASK
from comity.store.state.probe_keys import count_probe_keys, is_probe_key, without_probe_keys
from comity.store.state.write_back_cache import weight_of

SAMPLE_KEYS = 64
"""The number of consecutive keys, in hash order, in one sample."""
MAX_SAMPLES = 16
"""The maximum number of random key samples from which the victims of one eviction command are chosen."""
EVICT_ONE_IN = 4
"""At most one in this many keys of a sample is evicted, rounded up."""
MAX_PROBE_KEYS = 1000
"""In a shard with at most this many evictable keys, the keys of the consistency probe, which are never
evicted, are subtracted before deciding whether anything can be evicted. A larger shard is assumed to have
clients' keys.
"""
OUT_OF_MEMORY = b"-OOM command not allowed when used memory > 'maxmemory'.\r\n"


class Eviction:
    """The evictor that keeps one log-replicated shard near its share of the keyspace's `maxmemory`."""

    def __init__(self, log: LogReplicaBase) -> None:
        self.replica = log
        self.context = log.context
        self.machine = log.machine
        self.budget: MemoryBudget | None = None
        """The keyspace's memory budget, or None if it has no limit."""
        self.policy = "noeviction"
        self._samples_taken = 0
        """The number of samples so far, whose hash gives the position of the next."""
        self._in_flight = False
        """Whether an eviction command has been submitted and is not answered yet."""

    def configure(self, budget: MemoryBudget | None) -> None:
        """Set the memory budget and its eviction policy. None disables eviction."""
        self.budget = budget
        self.policy = "noeviction" if budget is None else budget.policy
        if budget is not None:
            self.context.dirty_groups[self.replica.key] = None

    @property
    def weight(self) -> int:
        """The approximate size of the keys and values, in bytes."""
        return max(0, self.machine.context.weight)

    @property
    def size(self) -> int:
        """The approximate size of the shard in bytes, including the overhead of an empty one."""
        return EMPTY_KEYSPACE_BYTES + self.weight

    def excess_bytes(self) -> int:
        """Return the number of bytes that this shard must evict; zero or less if it need not or may not
        evict.
        """
        return 0 if self.budget is None or self.policy == "noeviction" else self.budget.excess_bytes(self)

    def rejection(self) -> bytes | None:
        """Return the OOM error if the shard is full and eviction cannot free memory, else None."""
        if self.budget is None:
            return None
        if self.policy == "noeviction":
            return OUT_OF_MEMORY if self.budget.is_full(self) else None
        if self.excess_bytes() <= 0:
            return None
        context = self.machine.context
        evictable = context.expiry.count if self.policy.startswith("volatile") else context.keys
        if 0 < evictable <= MAX_PROBE_KEYS and context.expiry.count:
            evictable -= count_probe_keys(context.walk)
        return None if evictable > 0 else OUT_OF_MEMORY

    # -- choosing victims

    def tick(self) -> None:
        """Propose an eviction if the shard is over its budget. Only the leader calls this."""
        if self._in_flight or self.replica.frozen or (excess := self.excess_bytes()) <= 0:
            return
        if self.budget is None or not self.budget.is_current():
            return
        if indexes := self.machine.context.search_indexes:  # An evicted key also frees its share of these.
            excess -= excess * sum([index.weight for index in indexes.values()]) // max(1, self.weight)
        args = [NAME]
        for _ in range(MAX_SAMPLES):
            for key, cell in self._sample_victims():
                args += (key, b"%d" % cell[1])
                excess -= weight_of(key, cell[0])
                if excess <= 0:
                    break
            if excess <= 0:
                break
        if len(args) > 1:
            self._in_flight = True
            submit(self.replica, [args], self._on_evicted)

    def _sample_victims(self) -> list[tuple[bytes, Cell]]:
        """Sample keys from a pseudo-random position in hash order, and return those that the policy ranks
        lowest, each with its (value, log index, expiry time).

        Under a `volatile` policy, a sample without a TTL yields the client key that expires first.
        """
        self._samples_taken += 1
        context = self.machine.context
        start = xxh3_64_intdigest(b"%d" % self._samples_taken) if context.keys > SAMPLE_KEYS else 0
        cells = dict(islice(without_probe_keys(context.walk(start)), SAMPLE_KEYS))
        if start and len(cells) < SAMPLE_KEYS:  # A short sample could consist of hot keys only.
            cells.update(islice(without_probe_keys(context.walk(0)), SAMPLE_KEYS - len(cells)))
        found = [(place[HASH_BYTES:], cell) for place, cell in cells.items()]
        if self.policy.startswith("volatile"):
            found = [(key, cell) for key, cell in found if cell[2]]
            if not found and (first := _first_client_entry(context.expiry)) is not None:
                return [(first[1], context.dirty.get(first[1]) or context.load(first[1]))]
        uses = self.machine.access_tracker
        if self.policy == "volatile-ttl":
            found.sort(key=lambda each: each[1][2])
        elif uses is not None:
            rank = uses.lru_rank if self.policy.endswith("lru") else uses.lfu_rank
            found.sort(key=lambda each: rank(each[0], each[1][1] & INDEX_MASK))
        return found[: -(-len(found) // EVICT_ONE_IN)]

    def _on_evicted(self, replies: list[bytes]) -> None:
        self._in_flight = False
        self.context.dirty_groups[self.replica.key] = None  # More may have to be evicted.


def _first_client_entry(index: ExpiryIndex) -> Entry | None:
    """Return the earliest expiry entry that is not for a key of the node's probe traffic. The index exposes
    only its first entry, so those of probe keys are removed and then added back.
    """
    skipped = []
    while (first := index.first()) is not None and is_probe_key(first[1]):
        index.remove(*first)
        skipped.append(first)
    for entry in skipped:
        index.add(*entry)
    return first
