"""Eviction in log-replicated keyspaces that have a `maxmemory` limit.

The leader chooses the victims from random samples and writes them to the log, so all replicas evict the same
keys. One eviction is in flight at a time, and it frees up to twice what was written since the previous one.
Choosing that many victims can take several turns, during which the leader proposes no writes. Nor does it
while writes are far ahead and the next eviction waits for the previous one, or for the limit to be confirmed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain, islice
from operator import itemgetter

from comity.node.clients.command_info import LOG
from comity.node.clients.request import ClientRequest
from comity.node.groups.internal_requests import COMMAND_INFO_BY_NAME, anonymous_session, size_of
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.memory_budget import EMPTY_KEYSPACE_BYTES, MemoryBudget
from comity.replica import NEVER
from comity.store.commands.eviction import NAME
from comity.store.engines.layout import HASH_BYTES, Cell
from comity.store.state.expiry import ExpiryIndex
from comity.store.state.key_versions import INDEX_MASK
from comity.store.state.probe_keys import count_probe_keys, is_probe_key, without_probe_keys
from comity.store.state.write_back_cache import weight_of
from comity.units import MILLISECOND_NS

SAMPLE_KEYS = 64
"""The number of consecutive keys, in hash order, in one sample."""
MAX_SAMPLES = 16
"""The maximum number of samples in one step."""
MAX_SLOW_STEP_NS = 5 * MILLISECOND_NS
"""On a slow disk, a step takes no further sample after this long."""
EVICTED_PER_WRITTEN = 2
"""The bytes that an eviction may free for each byte by which the shard has grown since the previous one."""
MAX_SPARE_VICTIMS = 16_384
"""The limit on the victims of one eviction beyond those for new keys. A huge value displaces small ones in
several rounds.
"""
MAX_LEAD = 1 / 8
"""The part of a shard's size by which writes may run ahead of eviction before they wait."""
MAX_HOLD_NS = 500 * MILLISECOND_NS
"""The longest such wait for one eviction, since the metadata group may be unavailable."""
MAX_HEADROOM = 1 / 32
"""The part of a shard's limit that an eviction may leave free, so that the next writes need none."""
HEADROOM_NS = 100 * MILLISECOND_NS
"""The headroom is for the writes of about this long, so a shard that is seldom written gets none."""
EVICT_ONE_IN = 4
"""At most one in this many keys of a sample is evicted, rounded up."""
MAX_PROBE_KEYS = 1000
"""In a shard with at most this many evictable keys, the keys of the consistency probe, which are never
evicted, are subtracted before deciding whether anything can be evicted. A larger shard is assumed to have
clients' keys.
"""
OUT_OF_MEMORY = b"-OOM command not allowed when used memory > 'maxmemory'.\r\n"

_key_of = itemgetter(slice(HASH_BYTES, None))


class Eviction:
    """The evictor that keeps one log-replicated shard near its share of the keyspace's `maxmemory`."""

    def __init__(
        self,
        log: LogReplicaBase,
        submit_first: Callable[[ClientRequest], None],
        expedite: Callable[[ClientRequest], bool],
    ) -> None:
        self._submit_first, self._expedite = submit_first, expedite
        self._request: ClientRequest | None = None
        """The eviction that is submitted and not answered yet."""
        self.hold_until_ns = NEVER
        """While writes wait for the next eviction, the time at which they continue in any case."""
        self._has_held_too_long = False
        self.replica = log
        self.context = log.context
        self.machine = log.machine
        self.budget: MemoryBudget | None = None
        """The keyspace's memory budget, or None if it has no limit."""
        self.policy = "noeviction"
        self._position = 0
        """The key hash at which the next sample begins."""
        self._victims: dict[bytes, int] = {}
        """The keys that are chosen and not submitted yet, with their versions."""
        self._victim_bytes = 0
        self._settled_weight = self._settled_keys = 0
        """What the shard would hold after the previous eviction, if nothing had been written since."""
        self._confirmed_bytes = 0
        """The excess when the limit was last known to be current. The next eviction may free this much even
        if a long turn or the previous eviction has outlasted the lease.
        """
        self._in_flight_bytes = 0
        """The size of the victims of `_request`."""
        self._last_submitted_ns = self._last_freed_bytes = 0
        self._answered_index = 0
        """The applied index when the previous eviction was answered."""
        self._awaits_disk = self._is_out_of_time = False

    def configure(self, budget: MemoryBudget | None) -> None:
        """Set the memory budget and its eviction policy. None disables eviction."""
        self.budget = budget
        self.policy = "noeviction" if budget is None else budget.policy
        self.restart()
        self._last_freed_bytes = 0
        if budget is not None:
            self.context.dirty_groups[self.replica.key] = None

    def restart(self) -> None:
        """Forget the chosen victims, and measure the shard's growth from now on."""
        context = self.machine.context
        self._victims, self._victim_bytes, self._confirmed_bytes = {}, 0, 0
        self.hold_until_ns, self._has_held_too_long = NEVER, False
        self._settled_weight, self._settled_keys = context.weight, context.keys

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

    def confirm(self) -> None:
        """Record that the limit is current now."""
        self._confirmed_bytes = self.excess_bytes() - self._in_flight_bytes

    def tick(self) -> bool:
        """Choose some victims if the shard is over its budget, and submit them once there are enough. Return
        whether writes must wait. Only the leader calls this.
        """
        if self._awaits_disk:
            return False
        if self.replica.frozen or (excess := self.excess_bytes()) <= 0:
            self.restart()
            return False
        machine = self.machine
        if machine.indexes_lag and (machine.indexes_are_overdue or machine.applied == self._answered_index):
            self.hold_until_ns = NEVER  # The excess may include what evicted keys still have in the indexes.
            return False
        if excess > self._in_flight_bytes and self.budget is not None and self.budget.is_current():
            self._confirmed_bytes = excess - self._in_flight_bytes
        if self._request is not None or self._confirmed_bytes <= 0:
            return self._holds_writes(excess - self._in_flight_bytes)
        excess, self.hold_until_ns = min(excess, self._confirmed_bytes), NEVER
        if indexes := machine.context.search_indexes:  # An evicted key also frees its share of these.
            excess -= excess * sum([index.weight for index in indexes.values()]) // max(1, self.weight)
        self._is_out_of_time = False
        found = self._choose(self._sampled_candidates(), excess + self._headroom_bytes())
        may_find_more = found >= (1 if self._is_out_of_time else MAX_SAMPLES)
        if not may_find_more and self.policy.startswith("volatile"):
            self._choose_expiring(excess)  # Too few keys have a TTL for sampling.
        if not self._victims or self._awaits_disk:
            return False
        if may_find_more and self._victim_bytes < excess and self._is_behind_writes():
            self.context.dirty_groups[self.replica.key] = None
            return True
        self._submit()
        return False

    def _headroom_bytes(self) -> int:
        """Return the bytes to free for the coming writes, if they have soon filled what was freed last."""
        if self.context.now_ns - self._last_submitted_ns >= HEADROOM_NS:
            return 0
        return min(self._last_freed_bytes, int(MAX_HEADROOM * max(0, self.weight - self.excess_bytes())))

    def _holds_writes(self, excess: int) -> bool:
        """Return whether writes must wait until an eviction of `excess` bytes can begin."""
        now_ns = self.context.now_ns
        self._has_held_too_long |= now_ns >= self.hold_until_ns
        growth = self.weight - self._in_flight_bytes - self._settled_weight
        holds = (
            min(excess, growth) > MAX_LEAD * (self.weight - self._in_flight_bytes - excess)
            and not self._has_held_too_long
            and (self._request is None or self._expedite(self._request))
        )
        self.hold_until_ns = min(self.hold_until_ns, now_ns + MAX_HOLD_NS) if holds else NEVER
        return holds

    def _is_behind_writes(self) -> bool:
        """Return whether the victims are too few for what was written since the previous eviction."""
        context = self.machine.context
        new_keys = max(0, context.keys - self._settled_keys)
        return (
            self._victim_bytes < EVICTED_PER_WRITTEN * (context.weight - self._settled_weight)
            and len(self._victims) < EVICTED_PER_WRITTEN * new_keys + MAX_SPARE_VICTIMS
        )

    def _choose(self, candidates: Iterator[tuple[bytes, Cell]], excess: int) -> int:
        """Add candidates to the victims until these have `excess` bytes, and return the number added."""
        victims, before = self._victims, len(self._victims)
        while self._victim_bytes < excess and (candidate := next(candidates, None)):
            key, cell = candidate
            victims[key] = cell[1]
            self._victim_bytes += weight_of(key, cell[0])
        return len(victims) - before

    def _submit(self) -> None:
        victims, freed_bytes, replica = self._victims, self._victim_bytes, self.replica
        context = self.machine.context
        # Writes since the confirmation are left to the next eviction.
        unconfirmed_bytes = max(0, self.excess_bytes() - self._confirmed_bytes)
        self.restart()
        self._settled_weight -= freed_bytes + unconfirmed_bytes
        self._settled_keys -= len(victims) + context.keys * unconfirmed_bytes // max(1, context.weight)
        self._in_flight_bytes = self._last_freed_bytes = freed_bytes
        self._last_submitted_ns = self.context.now_ns
        commands = [[NAME, *chain.from_iterable([(key, b"%d" % at) for key, at in victims.items()])]]
        info, now_ns = COMMAND_INFO_BY_NAME[NAME], self.context.now_ns
        request = ClientRequest(anonymous_session(), replica, info, LOG, replica.level, commands, now_ns)
        request.size, request.finish = size_of(commands), self._on_evicted
        self._request = request
        self._submit_first(request)

    def _sampled_candidates(self) -> Iterator[tuple[bytes, Cell]]:
        """Yield the lowest-ranked keys of the next samples, each with its (value, log index, expiry time).
        The samples follow each other in hash order, so that one scan serves them all.
        """
        clock_ns = self.context.disk_speed.clock_ns
        end_ns = clock_ns() + MAX_SLOW_STEP_NS
        walk = self._unchosen_from(self._position)
        for _ in range(MAX_SAMPLES):
            cells = dict(islice(walk, SAMPLE_KEYS))
            if len(cells) < SAMPLE_KEYS:  # A short sample could consist of hot keys only.
                walk = self._unchosen_from(0)
                cells.update(islice(walk, SAMPLE_KEYS - len(cells)))
            if not cells:
                return
            self._position = int.from_bytes(next(reversed(cells))[:HASH_BYTES])
            yield from self._lowest_ranked(cells)
            if self.context.has_slow_disk and clock_ns() > end_ns:
                self._is_out_of_time = True
                return

    def _unchosen_from(self, position: int) -> Iterator[tuple[bytes, Cell]]:
        cells, victims = without_probe_keys(self.machine.context.walk(position)), self._victims
        # One scan yields no key twice, so only the victims of earlier scans can recur.
        return (each for each in cells if _key_of(each[0]) not in victims) if victims else cells

    def _choose_expiring(self, excess: int) -> None:
        """Choose the clients' keys that expire first, once they are in memory."""
        if self._victim_bytes >= excess:
            return
        state = self.machine.context
        first = _first_client_keys(state.expiry, MAX_SAMPLES * SAMPLE_KEYS // EVICT_ONE_IN)
        keys = [key for key in first if key not in self._victims]
        cells = ((key, cell) for key in keys if (cell := state.dirty.get(key) or state.load(key))[2])
        if not (self.context.has_slow_disk and (missing := state.missing_records(keys))):
            self._choose(cells, excess)
            return

        def on_fetched() -> None:
            self._awaits_disk, self.context.dirty_groups[self.replica.key] = False, None
            if state is self.machine.context and self.replica.is_leader and not self.replica.frozen:
                self._choose(cells, min(excess, self.excess_bytes()))
                if self._victims:
                    self._submit()
            fetch.release()

        self._awaits_disk, fetch = True, self.context.disk_reads.fetch(state)
        fetch.start(missing, on_fetched)

    def _lowest_ranked(self, sample: dict[bytes, Cell]) -> list[tuple[bytes, Cell]]:
        """Return the keys of a sample that the policy evicts first."""
        if self.policy.startswith("volatile"):
            sample = {place: cell for place, cell in sample.items() if cell[2]}
        keys, cells, uses = list(map(_key_of, sample)), list(sample.values()), self.machine.access_tracker
        order = list(range(len(keys)))
        if self.policy == "volatile-ttl":
            order.sort(key=[cell[2] for cell in cells].__getitem__)
        elif uses is not None:
            ranks = uses.lru_ranks if self.policy.endswith("lru") else uses.lfu_ranks
            order.sort(key=list(ranks(keys, [cell[1] & INDEX_MASK for cell in cells])).__getitem__)
        return [(keys[at], cells[at]) for at in order[: -(-len(keys) // EVICT_ONE_IN)]]

    def _on_evicted(self, replies: list[bytes]) -> None:
        self._request, self._in_flight_bytes, self._answered_index = None, 0, self.machine.applied
        self.context.dirty_groups[self.replica.key] = None  # More may have to be evicted.


def _first_client_keys(index: ExpiryIndex, limit: int) -> list[bytes]:
    """Return the `limit` keys that expire first, without those of the node's probe traffic. The index exposes
    only its first entry, so the entries are removed and then added back.
    """
    removed, keys = [], list[bytes]()
    while len(keys) < limit and (first := index.first()) is not None:
        index.remove(*first)
        removed.append(first)
        if not is_probe_key(first[1]):
            keys.append(first[1])
    for entry in removed:
        index.add(*entry)
    return keys
