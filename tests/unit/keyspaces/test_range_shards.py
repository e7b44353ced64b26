"""Splitting a key range across the shards of a range-partitioned keyspace."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.placement import RANGE, initial_shards

keys = st.binary(max_size=2)
places = st.lists(st.binary(min_size=1, max_size=2), unique=True, max_size=6).map(sorted)


@pytest.mark.slow
@given(places, keys, keys, keys)
def test_key_in_range_falls_in_subrange_of_its_shard(
    starts: list[bytes], start: bytes, end: bytes, key: bytes
) -> None:
    shards = initial_shards(RANGE, range(len(starts) + 1), starts)
    parts = shards.split_key_range(start, end)
    assert (parts[0][1], parts[-1][2]) == (start, end)
    assert all(left[2] == right[1] for left, right in pairwise(parts))
    found = [group for group, first, last in parts if first <= key < last]
    assert found == ([shards.group_of(key)] if start <= key < end else [])


def test_range_shards_without_split_points_raise() -> None:
    with pytest.raises(ValueError, match="shards do not match"):
        initial_shards(RANGE, (1, 2))
