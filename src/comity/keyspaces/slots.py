"""The slot map reported to Redis Cluster clients, which expect one owner per slot across all keyspaces.

The map follows the shards of one keyspace, so that most commands reach a node that stores their keys. A node
executes or proxies commands for other keyspaces as usual.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from comity.keyspaces.catalogue import DEFAULT, Catalogue
from comity.keyspaces.databases import database_of
from comity.placement import HASH, SLOTS, Shards, initial_shards


class SlotRange(NamedTuple):
    """Consecutive hash slots and their nodes: the owner first, then its replicas."""

    first: int
    last: int
    nodes: tuple[int, ...]


def primary_shard_map(catalogue: Catalogue) -> Shards | None:
    """Return the shard map that the slot map follows, or None if no keyspace has several hash shards.

    `default` is preferred, and then the first such keyspace by name. The cluster port serves only database 0.
    """
    placed = catalogue.shard_maps()
    for name in sorted(placed, key=lambda name: (name != DEFAULT, name)):
        shards = placed[name]
        served = catalogue.has_keyspace(name) and database_of(catalogue, name) == 0
        if served and shards.partition == HASH and len(shards.groups) > 1:
            return shards
    return None


def slot_map(catalogue: Catalogue, members: Sequence[int], living: Collection[int]) -> list[SlotRange]:
    """Assign every slot to an owner and replicas.

    `members` are the nodes that serve cluster clients, in order; `living` is the non-empty subset that is up.
    A group's first node is its preferred leader, so its first live node owns its slots. Slots without such a
    node are divided evenly. Nodes may disagree on liveness, but each redirection moves a client towards the
    front of the same list, so redirections end.
    """
    shards = primary_shard_map(catalogue)
    nodes_by_group = {group.number: group.nodes for group in catalogue.keyspaces.values()}
    evenly = initial_shards(HASH, range(len(members))).slots()
    found: list[SlotRange] = []
    for first, last, number in shards.slots() if shards is not None else [(0, SLOTS - 1, 0)]:
        nodes = tuple(node for node in nodes_by_group.get(number, ()) if node in living and node in members)
        if shards is not None and nodes:
            found.append(SlotRange(first, last, nodes))
            continue
        for begin, end, at in evenly:
            if begin <= last and end >= first:
                turned = (*members[at:], *members[:at])
                owner = next(node for node in turned if node in living)
                found.append(SlotRange(max(first, begin), min(last, end), (owner,)))
    return _merge_adjacent(found)


def gathered_at(leader: int, ranges: Sequence[SlotRange]) -> list[SlotRange]:
    """Give `leader` all slots but the first of each range. The other owners remain masters, so a client still
    knows every node, and sends them all a flush, a scan or a subscription.
    """
    found = []
    for first, last, nodes in ranges:
        found += [SlotRange(first, first, nodes), SlotRange(first + 1, last, (leader,))]
    return _merge_adjacent(found)


def _merge_adjacent(stretches: Sequence[SlotRange]) -> list[SlotRange]:
    """Merge adjacent slot ranges that have the same nodes."""
    found: list[SlotRange] = []
    for stretch in stretches:
        if found and found[-1].nodes == stretch.nodes:
            found[-1] = found[-1]._replace(last=stretch.last)
        else:
            found.append(stretch)
    return found
