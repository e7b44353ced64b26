"""The index and the bounds of watched ranges find what a scan finds."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.unit.etcd.watch.fakes import covers, covers_any

from comity.etcd.watch import bounds
from comity.etcd.watch.index import RangeIndex

pytestmark = pytest.mark.slow
KEYS = st.lists(st.sampled_from(b"\0\1\2\xff"), max_size=3).map(bytes)


@given(st.lists(st.tuples(KEYS, KEYS, st.booleans()), max_size=12), st.lists(KEYS, min_size=1, max_size=20))
def test_search_equals_a_scan_of_the_ranges_that_are_left(ranges, keys):
    index = RangeIndex()
    for number, (start, end, _) in enumerate(ranges):
        index.add(start, end, number)
    for number, (start, end, stays) in enumerate(ranges):
        if not stays:
            index.remove(start, end, number)
    for key in keys:
        expected = [n for n, (start, end, stays) in enumerate(ranges) if stays and covers(start, end, key)]
        assert sorted(index.find(key)) == expected


@given(
    st.lists(st.tuples(KEYS, KEYS), max_size=6), st.lists(KEYS, min_size=1, max_size=20), st.integers(1, 4)
)
def test_bounds_ascend_and_cover_the_ranges_and_only_long_keys_widen_them(ranges, keys, max_bytes):
    ranges = [(start, end) for start, end in ranges if end in (b"", b"\0") or start < end]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bounds, "MAX_BOUND_BYTES", max_bytes)
        found = bounds.bounds_of(ranges)
    assert found == sorted(set(found))
    assert all(len(each) <= max_bytes for each in found)
    for key in keys:
        is_watched = any(covers(*each, key) for each in ranges)
        assert covers_any(found, key) == is_watched or (max_bytes < 4 and not is_watched)
