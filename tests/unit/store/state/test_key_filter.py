"""The filter of stored keys knows every key of a large flush."""

import tracemalloc

from tests.support.alone import alone
from xxhash import xxh3_64_digest

from comity.store.state.key_filter import KeyFilter


@alone
def test_adding_many_keys_keeps_no_object_for_each():
    hashes, known = [xxh3_64_digest(b"%d" % number) for number in range(10_000)], KeyFilter()
    tracemalloc.start()
    try:
        known.add_all(hashes, 1 << 18)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert known.size_bytes
    assert all(map(known.may_contain, hashes))
    assert peak_bytes < 32 * len(hashes)
