"""The Keyspace section of INFO: the number of keys in this node's replicas of each database."""

from __future__ import annotations

from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.local import LocalReplica, LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.security.rights import Permissions
from comity.security.visibility import may_count_keys

SAMPLED_KEYS = 1000
"""The number of stored values per database beyond which leaderless replicas extrapolate their key count."""


def keyspace_fields(router: KeyRouter, rights: Permissions | None) -> dict[str, object]:
    """Return a field such as `db1` for each of a user's databases that has keys in this node's replicas.

    Leaderless replicas keep no count of keys with a TTL, so `expires` leaves those out. `uncounted` is the
    number of replicas that cannot count their keys now, and contribute their last count.
    """
    fields: dict[str, object] = {}
    for database, table in sorted(router.tables.items()):
        owners = (table.default_owner, *table.owners.values())
        replicas = [group for owner in owners for group in owner.groups if isinstance(group, LocalReplica)]
        counts = [(each, each.count_keys(max(10, SAMPLED_KEYS // len(replicas)))[0]) for each in replicas]
        stale = [
            each.last_key_count for each, keys in counts if keys is None and isinstance(each, KeyedReplica)
        ]
        keys = sum(keys or 0 for _, keys in counts) + sum(stale)
        logs = [replica for replica in replicas if isinstance(replica, LogReplicaBase)]
        expires = sum(log.machine.stats()["expires"] for log in logs)
        if (keys or stale) and may_count_keys(rights, database):
            uncounted = f",uncounted={len(stale)}" if stale else ""
            fields[f"db{database}"] = f"keys={keys},expires={expires},avg_ttl=0{uncounted}"
    return fields
