"""Chooses split points that divide a range-partitioned keyspace into shards with equal numbers of keys."""

from comity.keyspaces.catalogue import KeyspaceError
from comity.node.groups.router import KeyRouter
from comity.placement import Shards

SAMPLES_PER_SHARD = 16
"""The number of keys sampled per new shard. More samples give a more even split."""
MAX_SPLIT_KEY_BYTES = 256
"""Split points are truncated to this length, because every node stores them in the catalogue."""


def choose_split_points(router: KeyRouter, name: str, shards: Shards, count: int) -> tuple[bytes, ...]:
    """Return the `count - 1` split points for `count` shards, sampled from the local replicas.

    Raises `KeyspaceError` if this node lacks a replica of some shard, or there are too few keys.
    """
    orders = []
    for number in shards.groups:
        replica = router.replicas.get(number)
        order = replica.machine.context.ordered_index if replica is not None and replica.has_log else None
        if order is None:
            raise KeyspaceError(
                f"this node cannot choose split points, because it lacks some keys of {name!r}: use "
                f"a node that replicates every shard (see KEYSPACE INFO {name}), or merge the "
                "shards first"
            )
        orders.append(order)
    total = sum(map(len, orders))
    step = max(1, total // (SAMPLES_PER_SHARD * count))
    sample = [key for order in orders for key in order.every_nth_key(step)]
    candidates = (
        {sample[len(sample) * at // count][:MAX_SPLIT_KEY_BYTES] for at in range(1, count)}
        if sample
        else set()
    )
    points = tuple(sorted(candidates.difference(sample[:1])))
    if len(points) < count - 1:
        raise KeyspaceError(f"{name!r} has too few keys for {count} shards: {total}")
    return points
