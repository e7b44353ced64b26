"""The slot map that cluster clients are told: they know one owner of a slot, whatever keyspace a key is in.

It follows one keyspace, the leading one, so that most commands come to a node that has their keys. Those of
other keyspaces are carried out as everywhere: by that node, or through it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from comity.keyspaces.catalogue import DEFAULT, Catalogue
from comity.placement import HASH, SLOTS, Shards, divided


class SlotRange(NamedTuple):
    """Slots that follow one another, and who has them: the owner first, then its replicas."""

    first: int
    last: int
    nodes: tuple[int, ...]


def leading(catalogue: Catalogue) -> Shards | None:
    """The map of `default` if its slots are in several groups, else of the first keyspace by name of which
    that is so; None where there is none."""
    placed = catalogue.placed()
    for name in sorted(placed, key=lambda name: (name != DEFAULT, name)):
        shards = placed[name]
        if shards.partition == HASH and len(shards.groups) > 1 and catalogue.has(name):
            return shards
    return None


def slot_map(catalogue: Catalogue, members: Sequence[int], living: Collection[int]) -> list[SlotRange]:
    """Who has which slots. members: those that speak to cluster clients, in order; living: which of them are
    up, one at least.

    The first node of a group leads it where that can be, so the first that lives owns its slots. Where none
    does, or no keyspace leads, slots are divided evenly. Nodes may differ on who lives: a client that is sent
    on gets nearer to the front of the same list each time, so it arrives.
    """
    shards = leading(catalogue)
    holders = {group.number: group.nodes for group in catalogue.keyspaces.values()}
    evenly = divided(HASH, range(len(members))).slots()
    found: list[SlotRange] = []
    for first, last, number in shards.slots() if shards is not None else [(0, SLOTS - 1, 0)]:
        nodes = tuple(node for node in holders.get(number, ()) if node in living and node in members)
        if shards is not None and nodes:
            found.append(SlotRange(first, last, nodes))
            continue
        for begin, end, at in evenly:
            if begin <= last and end >= first:
                turned = (*members[at:], *members[:at])
                owner = next(node for node in turned if node in living)
                found.append(SlotRange(max(first, begin), min(last, end), (owner,)))
    return _joined(found)


def _joined(stretches: Sequence[SlotRange]) -> list[SlotRange]:
    """The same with neighbours that the same nodes have as one."""
    found: list[SlotRange] = []
    for stretch in stretches:
        if found and found[-1].nodes == stretch.nodes:
            found[-1] = found[-1]._replace(last=stretch.last)
        else:
            found.append(stretch)
    return found
