"""Key partitioning, replica placement and load balancing, without I/O.

A partitioning maps each key to a point, and a shard owns the keys between two points (`shards.Shards`).
`whole` has one point and so one shard, `hash` uses Redis Cluster's slots, and `range` uses the keys
themselves.
"""

from comity.placement.machines import UNLABELLED, Layout, Machine, shared_labels
from comity.placement.shards import HASH, PARTITIONS, RANGE, WHOLE, Shards, initial_shards
from comity.placement.slots import SLOTS, slot_of

__all__ = [
    "HASH",
    "PARTITIONS",
    "RANGE",
    "SLOTS",
    "UNLABELLED",
    "WHOLE",
    "Layout",
    "Machine",
    "Shards",
    "initial_shards",
    "shared_labels",
    "slot_of",
]
