"""Automatic splitting of large or hot shards, and merging of small idle neighbours.

This applies only to hash-partitioned keyspaces, whose commands already expect keys in several shards. A
single hot slot is isolated by repeatedly splitting the shard that contains it. Merging never goes below the
number of shards that the operator requested.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise

import msgspec

from comity.keyspaces import catalogue as definition
from comity.keyspaces import migrations
from comity.keyspaces.catalogue import Catalogue, KeyspaceError, ShardRange
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages.core import Load
from comity.placement import HASH, Shards
from comity.units import MILLISECOND_NS

SPLIT_CPU_FRACTION = 0.7
"""A shard is split if it alone uses more than this fraction of a node's CPU time."""
MERGE_IDLE_NS = 60_000 * MILLISECOND_NS
"""Two adjacent shards may be merged after both have been idle for this long."""
MERGE_SIZE_DIVISOR = 4
"""Two shards are merged only if their total size is at most the shard size limit divided by this number."""


@dataclass(eq=False)
class SplitMergePolicy:
    """Decides when the controller splits or merges shards."""

    context: NodeContext
    candidate_nodes: migrations.Members
    _idle_since_ns: dict[int, int] = field(default_factory=dict)
    """The time since which each idle group has received no commands."""

    def next_change(self, catalogue: Catalogue, loads: Mapping[int, Load], members: int) -> Catalogue | None:
        """Return the catalogue with one split or merge started, or None if no shard needs one."""
        max_bytes = self.context.settings.number("comity-shard-bytes")
        shard_maps = catalogue.shard_maps()
        if self._idle_since_ns:
            existing = {group for shards in shard_maps.values() for group in shards.groups}
            self._idle_since_ns = {
                group: since_ns for group, since_ns in self._idle_since_ns.items() if group in existing
            }
        for name, shards in shard_maps.items():
            if shards.partition != HASH or not catalogue.has_keyspace(name):
                continue
            found = _find_split(shards, loads, max_bytes)
            if found is None and len(shards.groups) > catalogue.requested_shards.get(name, 1):
                found = _find_merge(shards, loads, max_bytes, self._idle_groups(shards, loads))
            if found is None or migrations.lacks_replicas(catalogue, name):
                continue
            part, reason = found
            spec = migrations.current_spec(catalogue, name, members)
            count = spec.shards - len(part.groups) + len(part.starts) + 1
            with_spec = migrations.with_desired_state(
                catalogue, name, msgspec.structs.replace(spec, part=part, shards=count)
            )
            try:
                started = migrations.begin(with_spec, name, self.candidate_nodes, {}, reason)
            except KeyspaceError:
                continue  # For example, the shard limit has been reached.
            self.context.log_event("divided anew", keyspace=name, reason=reason)
            return definition.with_decision(started, self.context.wall_ms, f"{name}: {reason}")
        return None

    def _idle_groups(self, shards: Shards, loads: Mapping[int, Load]) -> list[int]:
        """Update since when each shard has received no commands, and return the IDs of the groups that have
        been idle for at least `MERGE_IDLE_NS`.
        """
        now_ns = self.context.now_ns
        for group in shards.groups:
            if any(load.commands.get(group) for load in loads.values()):
                self._idle_since_ns.pop(group, None)
            else:
                self._idle_since_ns.setdefault(group, now_ns)
        return [
            group
            for group in shards.groups
            if now_ns - self._idle_since_ns.get(group, now_ns) >= MERGE_IDLE_NS
        ]


def _find_split(shards: Shards, loads: Mapping[int, Load], max_bytes: int) -> tuple[ShardRange, str] | None:
    """Return the first shard that is too large or too busy, with its split point and the reason; or None."""
    for group in shards.groups:
        middle = shards.middle_slot_of(group)
        if middle is None:
            continue
        size = max(load.bytes.get(group, 0) for load in loads.values())
        if max_bytes and size > max_bytes:
            return ShardRange((group,), (middle,)), f"split a shard of {size:,} bytes"
        for node, load in loads.items():
            shard_rate, node_rate = load.commands.get(group, 0), sum(load.commands.values())
            if load.busy * shard_rate > 1000 * SPLIT_CPU_FRACTION * node_rate:
                return ShardRange((group,), (middle,)), f"split a shard that overloaded node {node}"
    return None


def _find_merge(
    shards: Shards, loads: Mapping[int, Load], max_bytes: int, idle: list[int]
) -> tuple[ShardRange, str] | None:
    """Return the first two adjacent idle shards that are small enough to merge, with the reason; or None."""
    sizes = {group: max(load.bytes.get(group, 0) for load in loads.values()) for group in shards.groups}
    for pair in pairwise(shards.groups):
        if set(pair) <= set(idle) and MERGE_SIZE_DIVISOR * sum(sizes[group] for group in pair) <= max_bytes:
            return ShardRange(pair), "merged two lightly loaded shards"
    return None
