"""Which shards can own the keys with a prefix."""

from itertools import product

import pytest

from comity.placement import HASH, RANGE, Shards, initial_shards

KEYS = [b"".join(parts) for size in range(6) for parts in product([b"a", b"b", b"\xff"], repeat=size)]


@pytest.mark.parametrize("prefix", [b"", b"a", b"ab", b"aba", b"abb", b"b", b"\xff", b"\xff\xff"])
def test_range_shards_of_a_prefix_are_the_owners_of_its_keys(prefix):
    shards = Shards(RANGE, (b"", b"ab", b"abb", b"b", b"\xff\xffa"), (5, 4, 3, 2, 1))
    owners = {shards.group_of(key) for key in KEYS if key.startswith(prefix)}
    assert set(shards.groups_of_prefix(prefix)) == owners


def test_only_a_complete_hash_tag_selects_one_hash_shard():
    shards = initial_shards(HASH, (1, 2, 3))
    assert shards.groups_of_prefix(b"o:{a}") == (shards.group_of(b"o:{a}1"),)
    assert shards.groups_of_prefix(b"o:{a") == shards.groups_of_prefix(b"o:{}") == (1, 2, 3)
