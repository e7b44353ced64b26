"""A change reports exactly the keys whose owner differs in a partitioner built afresh."""

import random

import pytest

from comity.blocks import ConsistentHashPartitioner, HashPartitioner, RangePartitioner
from comity.placement import slot_of

KEYS = ["", *(f"{number:02}" for number in range(100))]


def owners_in_new_partitioner(partitioner):
    boundaries = [partitioner.boundaries] if isinstance(partitioner, RangePartitioner) else []
    fresh = type(partitioner)(partitioner.nodes, *boundaries)
    return {key: fresh.owner(key) for key in KEYS}


def moves_in_ranges(ranges, point_of):
    return [
        (key, source, target)
        for key in KEYS
        for start, end, source, target in ranges
        if (start is None or start <= point_of(key)) and (end is None or point_of(key) < end)
    ]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("kind", [ConsistentHashPartitioner, HashPartitioner, RangePartitioner])
def test_change_reports_what_moves(kind, seed):
    rng, is_range = random.Random(seed), kind is RangePartitioner
    partitioner = kind(["first"], []) if is_range else kind(["first"])
    changes = []
    for number, boundary in enumerate(rng.sample(KEYS[1:], 12)):
        before = owners_in_new_partitioner(partitioner)
        if len(partitioner.nodes) > 1 and rng.random() < 0.4:
            change = partitioner.remove_node(node := rng.choice(partitioner.nodes))
            assert node not in partitioner.nodes
        else:
            node = rng.choice([number, f"node-{number}"])
            change = partitioner.add_node(node, boundary) if is_range else partitioner.add_node(node)
            assert node == (partitioner.owner(boundary) if is_range else partitioner.nodes[-1])
        after = owners_in_new_partitioner(partitioner)
        changes.append((change, node, [(k, before[k], after[k]) for k in KEYS if before[k] != after[k]]))
    for change, node, expected in changes:
        assert change.moves(KEYS) == expected
        if kind is not HashPartitioner:
            assert all(node in move[1:] for move in expected)
        if kind is not ConsistentHashPartitioner:
            point_of = str if is_range else lambda key: slot_of(key.encode())
            assert moves_in_ranges(change.ranges(), point_of) == expected


def test_rejected_change_leaves_the_partitioner_alone():
    partitioner = RangePartitioner(["a", "b"], ["h"])
    for node, boundary in (("a", "p"), ("c", "h"), ("c", "")):
        with pytest.raises(ValueError, match=r"distinct|already starts"):
            partitioner.add_node(node, boundary)
    assert repr(partitioner) == "RangePartitioner(['a', 'b'], ['h'])"
