"""Applies each keyspace's memory limit (`maxmemory`) to the replicas on this node that store its keys.

An eviction cannot be undone, so it must not follow a limit that has been lifted. A leader evicts only with a
lease on the catalogue. A leaderless replica must work without a majority, so it has no lease, but it stays
closed until a restarted node has caught up.
"""

from collections.abc import Collection, Iterator, Sequence

from comity.formats.keyspace_names import is_database_keyspace
from comity.keyspaces import spared
from comity.keyspaces.catalogue import DEFAULT, Catalogue
from comity.keyspaces.migrations import COPYING, METADATA_SHARDS
from comity.node.dispatch.catalogue_lease import LEASE_NS, CatalogueLease
from comity.node.groups.access_reports import AccessReports
from comity.node.groups.keyed.eviction import PAUSE_NS, LeaderlessEviction
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.local import Replica
from comity.node.groups.log.eviction import Eviction
from comity.node.groups.log.replica import LogReplica
from comity.node.groups.memory_budget import MemoryBudget, is_enforced
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.replica import NEVER


class MemoryLimits:
    """Gives each local replica the `maxmemory` limit and eviction policy of its keyspace, and polls for
    eviction.
    """

    def __init__(self, context: NodeContext, router: KeyRouter, lease: CatalogueLease) -> None:
        self.context = context
        self.router = router
        self._lease = lease
        self._is_catching_up = False
        self._current_until_ns = -NEVER
        """Eviction is allowed until this time, because a slow read can finish after its lease has expired."""
        self.access_reports = AccessReports(context, router)
        self.deadline_ns = NEVER
        """The time of the next eviction poll."""
        self._lifted = False
        self._leaderless_evictions: dict[Replica, LeaderlessEviction] = {}
        self._log_shard_evictions: list[Eviction] = []
        """The eviction state of the log-replicated shards that share one `maxmemory` limit with other shards.
        They are polled, because writes to one shard can require another to evict.
        """

    def lift(self, catalogue: Catalogue) -> None:
        """Enforce no limit until the node restarts, so that a restore can load every key."""
        self._lifted = True
        self.on_catalogue_changed(catalogue)

    def on_catalogue_changed(self, catalogue: Catalogue) -> None:
        """Recompute the `maxmemory` limit and eviction policy of every local replica from a new catalogue,
        which holds the settings and shard maps.

        A migration target gets no limit until it serves its keys, and a frozen source that will be removed
        has none. Nor has one with a change feed, which would record the eviction of a key that lives on.
        """
        budgets = {} if self._lifted else dict(self._memory_budgets(catalogue))
        frozen = {
            source
            for name, migration in catalogue.migrations.items()
            for source in migration.sources
            if migration.stage != COPYING
            and (source not in migration.retained_sources or name in (catalogue.feeds or {}))
        }
        known, self._leaderless_evictions, self._log_shard_evictions = self._leaderless_evictions, {}, []
        for number, replica in self.router.replicas.items():
            budget = None if number in frozen else budgets.get(number)
            if budget is not None and not is_enforced(replica.protocol, budget.policy):
                budget = None
            eviction: Eviction | LeaderlessEviction
            if isinstance(replica, LogReplica):
                eviction = replica.eviction
                if budget is not None and budget.shard_count > 1:
                    self._log_shard_evictions.append(eviction)
            elif isinstance(replica, KeyedReplica) and (budget is not None or replica in known):
                eviction = known.get(replica) or LeaderlessEviction(replica)
                if budget is not None:
                    self._leaderless_evictions[replica] = eviction
            else:
                continue
            eviction.configure(budget)
            self.access_reports.set_policy(replica, "noeviction" if budget is None else budget.policy)
            if budget is not None and self.router.serving_handle(number) is replica:
                budget.local_shards.append(eviction)
        self.deadline_ns = (
            self.context.now_ns if self._leaderless_evictions or self._log_shard_evictions else NEVER
        )

    def on_timer(self, now_ns: int, reachable: Collection[int]) -> None:
        """Trigger eviction in leaderless replicas, and in the log-replicated shards that share a `maxmemory`
        limit.
        """
        for eviction in self._log_shard_evictions:
            if eviction.replica.is_leader and eviction.excess_bytes() > 0:
                self.context.wake(eviction.replica.key)
        # A limit in the stored catalogue may have been lifted while this node was down.
        evictions = self._leaderless_evictions if self.router.ready else {}
        waits_ns = [each.poll(now_ns, reachable) for each in evictions.values()]
        self.deadline_ns = now_ns + min(waits_ns, default=PAUSE_NS)

    def _ensure_current_limits(self) -> bool:
        """Return whether a leader may evict now. Otherwise, it gets a turn once the node has caught up."""
        lease = self._lease
        if self.context.now_ns < self._current_until_ns or (lease.has_caught_up and lease.check_and_renew()):
            return True
        if not self._is_catching_up:
            self._is_catching_up = True
            lease.catch_up_soon(self._on_caught_up)
        return False

    def _on_caught_up(self, error: bytes | None) -> None:
        self._is_catching_up = False
        if error is None:
            self._current_until_ns = self.context.now_ns + LEASE_NS
            for replica in self.router.replicas.values():
                if isinstance(replica, LogReplica) and replica.eviction.excess_bytes() > 0:
                    replica.eviction.confirm()
                    self.context.wake(replica.key)

    def _memory_budgets(self, catalogue: Catalogue) -> Iterator[tuple[int, MemoryBudget]]:
        """Yield (group ID, `maxmemory` limit and eviction policy) for each group that has a limit. A later
        pair comes from a more specific setting, and overrides an earlier one.
        """
        settings = self.context.settings
        names = list(settings.overrides)
        if "maxmemory" in names:
            inheriting = filter(is_database_keyspace, catalogue.shard_maps())
            names += [name for each in inheriting if (name := f"{each}:maxmemory") not in settings.overrides]
        for setting in sorted(names, key=lambda name: name.count(":")):
            name, _, plain = setting.rpartition(":")
            if plain != "maxmemory" or not (limit := settings.number(plain, name)):
                continue
            groups = self._limited_groups(catalogue, name)
            is_store = name in spared.reserved_in(catalogue)
            policy = "noeviction" if is_store else settings.text("maxmemory-policy", name)
            budget = MemoryBudget(limit, policy, len(groups), is_current=self._ensure_current_limits)
            yield from ((number, budget) for number in groups)

    def _limited_groups(self, catalogue: Catalogue, name: str) -> Sequence[int]:
        """Return the groups that the setting `name:maxmemory` limits. An empty name stands for plain
        `maxmemory`, which limits `default` and the keyspaces that were dropped with KEEP.
        """
        shard_maps = catalogue.shard_maps()
        if not name:
            kept = [number for other in catalogue.dropped_with_keys for number in shard_maps[other].groups]
            return [*shard_maps.get(DEFAULT, METADATA_SHARDS).groups, *kept]
        if name == DEFAULT:
            return ()
        if name in shard_maps:
            return shard_maps[name].groups
        # One shard, such as `pages:3`, or a keyspace from the node's configuration file.
        group = self.router.by_name.get(name.encode())
        return () if group is None or name.encode() in self.router.byzantine_replicas else (group.number,)
