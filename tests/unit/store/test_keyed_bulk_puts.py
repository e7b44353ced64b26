"""`KeyedStore.put_all` has the same effects as one `put` per value."""

from __future__ import annotations

import random

import pytest

from comity.store.engines.memory import MemoryEngine
from comity.store.leaderless.keyed_store import KeyedStore
from comity.store.limits import StoreLimits


def observed(store: KeyedStore) -> tuple[object, ...]:
    sizes = len(store), store.growth_bytes, store.full, len(store.written_keys or ())
    return sizes, store.record(), store.dirty_bytes(), list(store.peek_walk())


@pytest.mark.parametrize("tracks", [False, True])
@pytest.mark.parametrize("cache_bytes", [1_000, 1_000_000])
def test_bulk_puts_match_single_puts(tracks: bool, cache_bytes: int) -> None:
    rng = random.Random(1)
    limits = StoreLimits(cache_bytes=cache_bytes, turn_bytes=200)
    bulk, single = stores = [KeyedStore(1, MemoryEngine(), limits) for _ in range(2)]
    for store in stores if tracks else ():
        store.track_writes()
    for turn in range(100):
        values = {b"k%d" % rng.randrange(40): rng.randbytes(rng.randrange(50)) for _ in range(turn % 13)}
        deleted, read = (b"k%d" % rng.randrange(40) for _ in range(2))
        for store in stores:
            store.put(deleted, None)
            store.get(read)
        bulk.put_all(values)
        for key, value in values.items():
            single.put(key, value)
        assert observed(bulk) == observed(single)
        for store in stores if turn % 7 == 0 else ():
            job = store.begin_flush()
            assert job is not None
            job.run()
            store.end_flush(job)
