"""The slot map given to Redis Cluster clients, under different sets of live nodes."""

import itertools

import msgspec

from comity.keyspaces.catalogue import Catalogue, GroupSpec
from comity.keyspaces.slots import SlotRange, primary_shard_map, slot_map
from comity.placement import HASH, SLOTS, WHOLE, Shards, initial_shards
from comity.replica import View


def catalogue(**placed: list[tuple[int, ...]]) -> Catalogue:
    """Return a catalogue of hash-partitioned keyspaces, given the nodes of each of their groups."""
    keyspaces, shards, number = {}, {}, 0
    for name, groups in placed.items():
        numbers = []
        for nodes in groups:
            number += 1
            numbers.append(number)
            keyspaces[f"{name}:{number}"] = GroupSpec(
                name=f"{name}:{number}",
                number=number,
                replication="raft",
                level="linearizable",
                nodes=nodes,
                replicas=len(nodes),
                initial_nodes=nodes,
                view=View(1, nodes),
            )
        shards[name] = initial_shards(HASH, numbers)
    return Catalogue(format=1 << 20, keyspaces=keyspaces, shards=shards)


def owners(ranges: list[SlotRange]) -> list[int]:
    assert ranges[0].first == 0
    assert ranges[-1].last == SLOTS - 1
    assert all(each.last + 1 == other.first for each, other in itertools.pairwise(ranges))
    return [slot_range.nodes[0] for slot_range in ranges]


def test_without_shards_slots_are_divided_evenly() -> None:
    found = slot_map(Catalogue(), [1, 2, 3], {1, 2, 3})
    assert owners(found) == [1, 2, 3]
    assert max(each.last - each.first for each in found) - min(each.last - each.first for each in found) <= 1
    assert owners(slot_map(Catalogue(), [1, 2, 3], {1, 3})) == [1, 3]


def test_first_live_replica_owns_slots_of_its_group() -> None:
    found = catalogue(default=[(1, 2, 3), (2, 3, 1), (3, 1, 2), (1, 2, 3)])
    assert owners(slot_map(found, [1, 2, 3], {1, 2, 3})) == [1, 2, 3, 1]
    assert slot_map(found, [1, 2, 3], {1, 2, 3})[0] == SlotRange(0, 4095, (1, 2, 3))
    assert owners(slot_map(found, [1, 2, 3], {2, 3})) == [2, 3, 2]


def test_slots_of_group_without_live_replica_go_to_other_nodes() -> None:
    found = catalogue(default=[(1,), (2,)])
    ranges = slot_map(found, [1, 2, 3], {2, 3})
    assert set(owners(ranges)) == {2}
    assert owners(slot_map(found, [1, 2, 3], {3})) == [3]


def test_primary_shard_map_prefers_default_keyspace_then_name_order() -> None:
    both = catalogue(carts=[(1,), (2,)], default=[(3,), (1,)], apples=[(1,), (3,)])
    assert primary_shard_map(both) == both.shards["default"]
    shards = {**both.shards, "default": Shards(WHOLE, (b"",), (3,))}
    assert primary_shard_map(msgspec.structs.replace(both, shards=shards)) == both.shards["apples"]
    assert primary_shard_map(Catalogue()) is None


def test_redirects_terminate_when_nodes_disagree_on_liveness() -> None:
    found = catalogue(default=[(2, 1, 3), (3, 1, 2)])
    for seen in ({1: {1}, 2: {2, 3}, 3: {3}}, {1: {1, 2}, 2: {1, 2, 3}, 3: {1, 3}}):
        for slot in (0, SLOTS - 1):
            for start in (1, 2, 3):
                at = start
                for _ in range(4):
                    ranges = slot_map(found, [1, 2, 3], seen[at])
                    to = next(each.nodes[0] for each in ranges if each.first <= slot <= each.last)
                    if to == at:
                        break
                    at = to
                else:
                    raise AssertionError((seen, slot, start))
