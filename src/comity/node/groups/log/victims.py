"""Chooses the victims of an eviction: the keys that a full shard deletes. `eviction` decides when, and how
many bytes.

Ranking all keys would read the whole shard, which may be on disk. So the policy ranks only a sample, a run
of keys that are neighbours in hash order, and its lowest-ranked quarter become candidates. Hash order is
unrelated to use, which makes such a run as good as a random draw, and one scan reads it. Each sample begins
where the previous one ended, and after the last key comes the first. A long range of deleted keys is not
crossed: the next step begins somewhere else.

A `volatile-` policy may evict only keys with a TTL. If these are rare, samples miss them, and the candidates
are instead the keys that expire first.

The keys of the consistency probe, with which the cluster tests itself, are never chosen.
"""

from collections.abc import Iterator
from itertools import islice
from operator import itemgetter

from comity.node.groups.local import LogReplicaBase
from comity.store.engines.layout import EXPIRES_MS, HASH_BYTES, VERSION, Cell
from comity.store.state.expiry import ExpiryIndex
from comity.store.state.key_versions import INDEX_MASK
from comity.store.state.probe_keys import is_probe_key, without_probe_keys
from comity.store.state.write_back_cache import STOPPED, weight_of
from comity.units import MILLISECOND_NS

SAMPLE_KEYS = 64
"""The number of consecutive keys, in hash order, in one sample."""
MAX_SAMPLES = 16
"""The maximum number of samples in one step, which is one call of `Victims.sample`."""
MAX_SLOW_STEP_NS = 5 * MILLISECOND_NS
"""On a slow disk, a step takes no further sample after this long."""
EVICT_ONE_IN = 4
"""At most one in this many keys of a sample is evicted, rounded up."""
MAX_DELETED_KEYS = MAX_SAMPLES * SAMPLE_KEYS
"""About how many deleted keys one step passes over."""
JUMP = 0x9E37_79B9_7F4A_7C15
"""The number of hashes divided by the golden ratio. Repeated jumps of this length spread evenly over them."""

Candidate = tuple[bytes, Cell]
"""A key, and its value, version and expiry time."""

_key_of = itemgetter(slice(HASH_BYTES, None))
"""Returns the key of a place. A scan yields places: the hash of a key, followed by the key."""


class Victims:
    """The keys that are chosen for the next eviction of a shard."""

    def __init__(self, log: LogReplicaBase) -> None:
        self.context, self.machine = log.context, log.machine
        self.versions: dict[bytes, int] = {}
        """The version at which each key was chosen. A key that is written after that is spared."""
        self.size_bytes = 0
        """An estimate of what deleting them frees."""
        self._position = 0
        """The key hash at which the next sample begins."""
        self.is_among_deleted = False
        """Whether deleted keys ended the last step, so that another may find keys although it found none."""

    def __len__(self) -> int:
        return len(self.versions)

    def clear(self) -> None:
        """Forget the chosen keys. Sampling continues where it was."""
        self.versions, self.size_bytes = {}, 0

    def add(self, candidates: Iterator[Candidate], target_bytes: int) -> None:
        """Add candidates until the victims have `target_bytes` in all."""
        versions = self.versions
        while self.size_bytes < target_bytes and (candidate := next(candidates, None)):
            key, (value, version, _) = candidate
            versions[key] = version
            self.size_bytes += weight_of(key, value)

    def sample(self, policy: str, target_bytes: int) -> bool:
        """Add candidates from the next samples until the victims have `target_bytes`, or the step is over.

        Return whether another step is worth taking: this one has added at least `MAX_SAMPLES` victims, which
        is one per sample on average. If a slow disk cut it short, one victim is enough.
        """
        if self.size_bytes >= target_bytes:
            return False
        before, clock_ns = len(self), self.context.disk_speed.clock_ns
        end_ns = clock_ns() + MAX_SLOW_STEP_NS
        for sample in islice(self._samples(), MAX_SAMPLES):
            self.add(iter(self._lowest_ranked(policy, sample)), target_bytes)
            if self.size_bytes >= target_bytes:
                break
            if self.context.has_slow_disk and clock_ns() > end_ns:
                return len(self) > before
        return len(self) - before >= MAX_SAMPLES

    def first_to_expire(self) -> list[bytes]:
        """Return the unchosen keys that expire first, at most as many as one step of sampling yields."""
        first = _first_client_keys(self.machine.context.expiry, MAX_SAMPLES * SAMPLE_KEYS // EVICT_ONE_IN)
        return [key for key in first if key not in self.versions]

    def _samples(self) -> Iterator[dict[bytes, Cell]]:
        """Yield consecutive samples, each as the cells of its keys by place."""
        walk, self.is_among_deleted = self._unchosen_from(self._position), False
        while True:
            cells = dict(islice(walk, SAMPLE_KEYS))
            # A short sample could consist of hot keys only.
            if len(cells) < SAMPLE_KEYS and STOPPED not in cells.values():
                walk = self._unchosen_from(0)
                cells.update(islice(walk, SAMPLE_KEYS - len(cells)))
            if not cells:
                return
            self._position = int.from_bytes(next(reversed(cells))[:HASH_BYTES])
            if STOPPED in cells.values():
                self._position, self.is_among_deleted = (self._position + JUMP) % (1 << 64), True
                yield {place: cell for place, cell in cells.items() if cell is not STOPPED}
                return
            yield cells

    def _unchosen_from(self, position: int) -> Iterator[tuple[bytes, Cell]]:
        step = self.machine.context.walk_step(position, max_deleted=MAX_DELETED_KEYS)
        cells, victims = without_probe_keys(step), self.versions
        # A scan yields no key twice, so one that begins without victims skips the filter. If it begins in
        # the middle of a sample, at the wrap-around, it can reach that sample's victims again. `size_bytes`
        # then counts them twice, and the eviction frees too little, which the next one makes up for.
        if not victims:
            return cells
        return (each for each in cells if _key_of(each[0]) not in victims or each[1] is STOPPED)

    def _lowest_ranked(self, policy: str, sample: dict[bytes, Cell]) -> list[Candidate]:
        """Return the keys of a sample that the policy evicts first. A random policy keeps the hash order."""
        if policy.startswith("volatile"):
            sample = {place: cell for place, cell in sample.items() if cell[EXPIRES_MS]}
        keys, cells, uses = list(map(_key_of, sample)), list(sample.values()), self.machine.access_tracker
        order = list(range(len(keys)))
        if policy == "volatile-ttl":
            order.sort(key=[cell[EXPIRES_MS] for cell in cells].__getitem__)
        elif uses is not None:
            ranks = uses.lru_ranks if policy.endswith("lru") else uses.lfu_ranks
            order.sort(key=list(ranks(keys, [cell[VERSION] & INDEX_MASK for cell in cells])).__getitem__)
        return [(keys[at], cells[at]) for at in order[: -(-len(keys) // EVICT_ONE_IN)]]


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
