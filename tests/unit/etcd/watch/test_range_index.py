"""The index of watched ranges finds what a scan finds."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.unit.etcd.watch.fakes import covers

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
