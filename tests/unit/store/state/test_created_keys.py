"""`CreatedKeys` against a plain set."""

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.alone import alone
from xxhash import xxh3_64_digest

from comity.store.state.created_keys import CreatedKeys

KEYS = st.lists(st.binary(max_size=2))


def places(keys):
    return sorted({xxh3_64_digest(key) + key for key in keys})


def created(before_scan, start, after_scan):
    keys = CreatedKeys()
    keys.add_all(before_scan, map(xxh3_64_digest, before_scan))
    [*keys.hashed_keys_from(start)]
    for key in after_scan:
        keys.add(key)
    return keys


@pytest.mark.slow
@given(KEYS, KEYS, KEYS, KEYS, st.binary(min_size=1, max_size=2))
def test_joined_keys_are_in_order_whichever_were_scanned_before(first, second, third, fourth, start):
    both = created(first, start, second).joined(created(third, b"\0", fourth))
    expected = places(first + second + third + fourth)
    assert {each[:8] for each in both.hashes()} == {place[:8] for place in expected}
    assert both.highest_hash() == max(expected, default=b"")[:8]
    assert [*dict.fromkeys(both.hashed_keys_from(start))] == [place for place in expected if place >= start]


@alone
def test_key_that_no_scan_has_reached_takes_only_a_reference():
    keys, names = CreatedKeys(), [b"%d" % number for number in range(20_000)]
    tracemalloc.start()
    try:
        for name in names:
            keys.add(name)
        assert tracemalloc.get_traced_memory()[0] < 16 * len(names)
    finally:
        tracemalloc.stop()
