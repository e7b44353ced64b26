"""Advice on keyspaces with more shards or replicas than help. It is no part of the verdict on health."""

import math
import shlex
from collections.abc import Iterator, Sequence

from comity.node.status.survey import Report, Survey
from comity.observe.cluster_view import KeyspaceView
from comity.ops.doctor.findings import WARNING, Finding
from comity.replica import LINEARIZABLE

PLANNED_SHARD_BYTES = 100 << 30
"""The data for which the manual plans one shard."""
SPARE_SHARDS_FACTOR = 2
"""A keyspace may have this many times the shards that its nodes or its data can use."""
MAX_USEFUL_REPLICAS = 5
_READS_AT_THE_LEADER = ("raft", "primary-backup")
_LOG_FOR_EACH_SHARD = (*_READS_AT_THE_LEADER, "chain")
_MANUAL = "see `comity manual operating/performance`"


def check_layout(reports: Sequence[Report]) -> Iterator[Finding]:
    """Warn of each keyspace whose shards or replicas slow its writes and add no capacity."""
    survey = Survey(reports)
    sizes: dict[int, int] = {}
    for group in (group for status in survey.measured.values() for group in status.groups):
        sizes[group.number] = max(group.bytes, sizes.get(group.number, 0))
    for keyspace in survey.newest_view.keyspaces:
        if keyspace.state == "active":
            yield from _check_shards(keyspace, sizes)
            yield from _check_replicas(keyspace)


def _check_shards(keyspace: KeyspaceView, sizes: dict[int, int]) -> Iterator[Finding]:
    """If the same nodes hold all shards, only the leaders can be spread, and one for each node does that."""
    name, shards = keyspace.name, keyspace.shards
    nodes = len({node for shard in shards for node in shard.nodes})
    if keyspace.replication not in _LOG_FOR_EACH_SHARD or not all(
        len(shard.nodes) == nodes and shard.number in sizes for shard in shards
    ):
        return
    for_data = max(1, math.ceil(sum(sizes[shard.number] for shard in shards) / PLANNED_SHARD_BYTES))
    # Automatic splits had a reason, and are undone when it ends.
    if (keyspace.requested_shards or 0) > SPARE_SHARDS_FACTOR * max(nodes, for_data):
        text = f"keyspace {name} has {len(shards)} shards on the same nodes, which only slows its writes"
        remedy = f"unless its data will grow, run {_alter(name, f'--shards {for_data}')}"
        if nodes > for_data:
            remedy += f", or with `--shards {nodes}` if you use cluster clients"
        yield Finding(WARNING, "layout", text, f"{remedy}; {_MANUAL}")


def _check_replicas(keyspace: KeyspaceView) -> Iterator[Finding]:
    """Further replicas add capacity only where they serve reads by themselves."""
    name, replicas = keyspace.name, max(shard.replicas for shard in keyspace.shards)
    needs_leader = keyspace.replication in _READS_AT_THE_LEADER and keyspace.level == LINEARIZABLE
    if needs_leader and replicas > MAX_USEFUL_REPLICAS:
        text = f"keyspace {name} has {replicas} replicas, and its leader sends every write to all of them"
        command = _alter(name, f"--replicas {MAX_USEFUL_REPLICAS}")
        remedy = f"run {command}; five replicas survive two failures, and three survive one"
        yield Finding(WARNING, "layout", text, remedy)


def _alter(keyspace: str, options: str) -> str:
    return f"`comity keyspace alter {shlex.quote(keyspace)} {options}`"
