"""The pool may evict a key in the middle of a command, which must not change what the command does."""

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.store.cache_pool import CachePool
from comity.store.limits import StoreLimits
from comity.store.values.paged_string import MAX_WHOLE_BYTES


@pytest.mark.parametrize("option", ["EX 100", "PERSIST"])
def test_a_string_whose_pages_evict_its_key_survives_a_new_ttl(option: str) -> None:
    pool = CachePool(MAX_WHOLE_BYTES, lambda: [replica.machine.cache])
    replica = Replica(Log(), limits=StoreLimits(cache_pool=pool))
    replica.run([b"SET", b"k", b"x" * 2 * MAX_WHOLE_BYTES, b"EX", b"50"])
    replica.flush()
    expected = replica.run(words(f"GETEX k {option}"))
    replica.flush()
    pool.resize(0)
    assert replica.run(words("GET k")) == expected
