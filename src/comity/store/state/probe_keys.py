"""The keys of the consistency probe, which listings, counts, notifications and eviction leave out.

The probe must use the same groups as clients do, so its keys are stored like any other. A key belongs to the
probe if it ends with `SUFFIX` and its hash is at least `FIRST_POSITION`. The suffix keeps the probe's keys
apart from those of clients. The hash puts them at the end of a group's hash order, where they can be counted
without a full scan and without a counter that every write would have to maintain.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import count

from xxhash import xxh3_64_intdigest

from comity.store.engines.layout import HASH_BYTES, Cell

SUFFIX = b".comity-probe-5d1c9a7e40b3f862"
FIRST_POSITION = 0xFFFF << 48
"""The start of the last 1/65,536 of the hash order."""
MAX_PROBE_KEYS = 1000
"""More keys than the probe ever has in one group."""
FIRST_PLACE = FIRST_POSITION.to_bytes(HASH_BYTES, "big")


def is_probe_key(key: bytes) -> bool:
    """Return whether a key, including its keyspace prefix, belongs to the probe."""
    return key.endswith(SUFFIX) and xxh3_64_intdigest(key) >= FIRST_POSITION


def make_probe_key(stem: bytes) -> bytes:
    """Return a probe key that starts with `stem`. The search for it takes about 15 ms."""
    candidates = (b"%b-%x%b" % (stem, number, SUFFIX) for number in count())
    return next(key for key in candidates if xxh3_64_intdigest(key) >= FIRST_POSITION)


def count_probe_keys(walk: Callable[[int, Callable[[bytes], bool]], Iterable[tuple[bytes, Cell]]]) -> int:
    """Count the probe's keys in a group, given its `WriteBackCache.walk`. Expired keys count until they are
    reclaimed.
    """
    undecoded = walk(FIRST_POSITION, lambda _: False)
    return sum([place.endswith(SUFFIX, HASH_BYTES) for place, _ in undecoded])


def without_probe_keys(walk: Iterable[tuple[bytes, Cell]]) -> Iterator[tuple[bytes, Cell]]:
    """Filter the (key hash + key, record) pairs that `WriteBackCache.walk` yields."""
    return (each for each in walk if each[0] < FIRST_PLACE or not is_probe_key(each[0][HASH_BYTES:]))
