"""The controller's side of migrations: starts them, advances their stages, and restarts them after failures.

The workers report when a stage is done. Each step is one entry in the metadata log, so a new controller
continues where the previous one stopped.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

from comity.keyspaces import feeds, migrations
from comity.keyspaces.catalogue import Catalogue, KeyspaceError, Migration, with_decision
from comity.keyspaces.migrations import CLEARING, COPYING, FROZEN
from comity.keyspaces.options import AnyProtocol, is_log_replicated, majority_settles
from comity.node.control.migration.external_source import fence_existing_namespace
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages.core import MigrationProgress, NodeReport
from comity.protocols.engine.contract import Claim, Space
from comity.units import MILLISECOND_NS

FREEZE_TIMEOUT_NS, MAX_FREEZE_TIMEOUT_NS = 400 * MILLISECOND_NS, 3200 * MILLISECOND_NS
"""The initial and maximum time for which a migration may block commands to its source groups. After the
timeout the sources are unfrozen. The next attempt gets twice as long, in case the machine is just slow.
"""
BACKOFF_NS, MAX_BACKOFF_NS = 1000 * MILLISECOND_NS, 30_000 * MILLISECOND_NS
"""The initial and maximum pause between a freeze that timed out and the next. The maximum also bounds the
pause between restarts.
"""
CLEANUP_GRACE_NS = 6000 * MILLISECOND_NS
"""How long after the cutover the old groups are kept for silent nodes. Requests may live longer: one that
was sent to a removed group ends with an unknown outcome.
"""
FENCE_TIMEOUT_NS = 3500 * MILLISECOND_NS
"""How long dropping a keyspace waits for its external backend to confirm the write fence."""
NODE_DOWN_NS = 3000 * MILLISECOND_NS
"""Dropping a keyspace stops waiting for a node that is unreachable and has not reported for this long."""
PATIENCE_DIVISOR, MAX_PATIENCE_NS = 10, 30_000 * MILLISECOND_NS
"""A restart discards all copied keys. A silent worker is therefore awaited for the time that the copy has
taken so far divided by this number, up to the maximum.
"""

_Progress = Mapping[int, MigrationProgress]
"""What the workers have reported in the current stage, by source group."""


class MigrationState:
    """The controller's in-memory timers and back-off state for one migration."""

    def __init__(self, since: int, now_ns: int) -> None:
        self.stage_version = since
        """The catalogue version at which the current stage began."""
        self.stage_started_ns = now_ns
        self.freeze_backoff_ns = BACKOFF_NS
        """The wait before the next freeze after one has timed out. It doubles each time."""
        self.freeze_timeout_ns = FREEZE_TIMEOUT_NS
        self.next_freeze_ns = 0
        """The source is not frozen again before this time."""
        self.next_restart_ns = 0
        """The migration is not restarted again before this time."""
        self.restart_backoff_ns = 100 * MILLISECOND_NS
        self.fences: dict[Space, bool] = {}
        """For each external backend namespace in which a write fence was requested, whether the backend has
        confirmed it.
        """

    def on_restarted(self, now_ns: int) -> None:
        """Delay the next restart."""
        self.next_restart_ns = now_ns + self.restart_backoff_ns
        self.restart_backoff_ns = min(2 * self.restart_backoff_ns, MAX_BACKOFF_NS)

    def on_freeze_timed_out(self, now_ns: int) -> None:
        """Delay the next freeze, and allow it more time."""
        self.next_freeze_ns = now_ns + self.freeze_backoff_ns
        self.freeze_backoff_ns = min(2 * self.freeze_backoff_ns, MAX_BACKOFF_NS)
        self.freeze_timeout_ns = min(2 * self.freeze_timeout_ns, MAX_FREEZE_TIMEOUT_NS)

    def on_fenced(self, space: Space, _: object) -> None:
        """Record that the external backend has confirmed a fence."""
        self.fences[space] = True

    def on_fence_failed(self, space: Space, _: object) -> None:
        """Forget a failed fence request, so that it is retried."""
        del self.fences[space]


@dataclass(eq=False)
class MigrationCoordinator:
    """Advances the running migrations, and starts those that are queued."""

    context: NodeContext
    reports: Mapping[int, NodeReport]
    is_reachable: Callable[[int], bool]
    """Returns whether a node is alive and connected."""
    candidate_nodes: migrations.Members
    """Returns the candidate nodes for a new group."""
    unconfirmed_nodes: Callable[[int], list[int]]
    """Returns the members that have not confirmed the given catalogue version."""
    protocol_of_group: Callable[[int], AnyProtocol]
    """Returns the replication protocol of a group."""
    unsupported_groups: Mapping[int, str] = field(default_factory=dict)
    """The groups whose protocol is not installed on this node, see `KeyRouter.unsupported`."""
    report_age_ns: Callable[[int], int] = lambda _: 0
    """Returns the time since a node last reported."""
    are_recording: Callable[[tuple[int, ...]], bool] = lambda _: True
    """Returns whether the targets of an armed change feed have confirmed that they record."""
    _states: dict[str, MigrationState] = field(default_factory=dict)

    def reset(self) -> None:
        """Discard all in-memory state, because this node has just become the controller."""
        self._states.clear()

    def next_change(self, catalogue: Catalogue) -> Catalogue | None:
        """Return the catalogue with one migration started, advanced or aborted, or None if there is nothing
        to do.
        """
        for name in [name for name in self._states if name not in catalogue.migrations]:
            del self._states[name]
        for name, migration in catalogue.migrations.items():
            after = self._step(catalogue, name, migration)
            if after is not None:
                return after
        for name in catalogue.desired:
            if migrations.may_begin(catalogue, name):
                return self._apply_or_abort(
                    catalogue, name, lambda name: migrations.begin(catalogue, name, self.candidate_nodes, {})
                )
        return None

    def _apply_or_abort(
        self, catalogue: Catalogue, name: str, change: Callable[[str], Catalogue]
    ) -> Catalogue:
        try:
            return change(name)
        except KeyspaceError as error:
            self._log_event(name, "given up", reason=str(error))
            return migrations.abort(catalogue, name, str(error))

    def _log_event(self, name: str, event: str, **fields: object) -> None:
        self.context.log_event("move " + event, keyspace=name, **fields)

    def _step(self, catalogue: Catalogue, name: str, migration: Migration) -> Catalogue | None:
        """Return the catalogue with one migration advanced, restarted or aborted, or None if it must wait."""
        if migration.after is not None and any(
            source in self.unsupported_groups for source in migration.sources
        ):
            return None  # The source's protocol is not installed here, so leave this to another controller.
        now = self.context.now_ns
        state = self._states.get(name)
        if state is None:
            state = self._states[name] = MigrationState(migration.since, now)
        elif state.stage_version != migration.since:
            state.stage_version, state.stage_started_ns = migration.since, now
        progress = self._progress(migration)
        if reason := next((each.impossible for each in progress.values() if each.impossible), ""):
            self._log_event(name, "given up", reason=reason)
            return migrations.abort(catalogue, name, reason)
        preempted = _is_preempted(catalogue, name)
        if migration.stage == COPYING and not preempted and self._awaits_worker(migration, state):
            return None
        if (reason := self._restart_reason(migration, progress)) and not _is_final(migration):
            if now < state.next_restart_ns:
                return None
            state.on_restarted(now)
            self._log_event(name, "begins anew", reason=reason)
            return self._restart(catalogue, name)
        if migration.stage == COPYING and preempted:
            return self._restart(catalogue, name)
        if workers := self._worker_reassignments(migration):
            return migrations.assign_workers(catalogue, name, workers)
        if migration.stage == COPYING:
            return self._step_copying(catalogue, name, progress)
        if migration.stage == FROZEN:
            return self._step_frozen(catalogue, name, progress)
        return self._step_clearing(catalogue, name, progress)

    def _step_copying(self, catalogue: Catalogue, name: str, progress: _Progress) -> Catalogue | None:
        """Freeze the sources once their keys are copied. A drop needs no copy."""
        migration, state = catalogue.migrations[name], self._states[name]
        done = migration.after is None or _are_workers_done(migration, progress)
        if done and self.context.now_ns >= state.next_freeze_ns:
            return self._freeze(catalogue, name, migration)
        return None

    def _step_frozen(self, catalogue: Catalogue, name: str, progress: _Progress) -> Catalogue | None:
        """Cut over once the sources have handed over everything, or reopen them if that takes too long."""
        migration, state = catalogue.migrations[name], self._states[name]
        if set(self._skippable_replicas(catalogue, migration)) > set(migration.absent):
            return self._freeze(catalogue, name, migration)
        done = _are_workers_done(migration, progress)
        skipped: list[int] = []
        if migration.after is None and not done:
            # A drop discards the data anyway, so it does not need the workers to finish.
            serving = self._nodes_still_serving(migration)
            if not serving:
                done = True
            elif not migration.retained_sources and not all(map(self.is_reachable, serving)):
                if not all(map(self._is_down, serving)):
                    return None  # Reopening the source would only delay the drop.
                done, skipped = True, serving
        if done and migration.after is None and not self._fence_backends(catalogue, migration, state):
            return None
        if feeds.followed_migration(catalogue, name):
            if not feeds.is_armed(catalogue, name):
                if done:
                    return feeds.arm(catalogue, name)
            elif not (self.are_recording(migration.targets) and done):
                return self._restart_if_overdue(catalogue, name, state)
        if done:
            return self._cut_over(catalogue, name, progress, skipped)
        now = self.context.now_ns
        if not _is_final(migration) and now - state.stage_started_ns > state.freeze_timeout_ns:
            state.on_freeze_timed_out(now)
            self._log_event(name, "opened again", pause_ms=state.freeze_backoff_ns // MILLISECOND_NS)
            return migrations.unfreeze(catalogue, name)
        return None

    def _step_clearing(self, catalogue: Catalogue, name: str, progress: _Progress) -> Catalogue | None:
        """Finish once the sources are cleared, and the nodes have had time to learn of the cutover."""
        migration, state = catalogue.migrations[name], self._states[name]
        grace_expired = self.context.now_ns - state.stage_started_ns > CLEANUP_GRACE_NS
        may_lose_votes = grace_expired and (
            migration.desired.drop or migration.desired.force or _is_preempted(catalogue, name)
        )
        existing = {0, *(group.number for group in catalogue.keyspaces.values())}
        cleared = all(
            progress[source].done
            if source in progress
            else self._can_remove_without_worker(migration, source, may_lose_votes)
            for source in migration.sources
            if source in existing  # Before 0.3.0, a change of `default` could remove it meanwhile.
        )
        if cleared and (not self.unconfirmed_nodes(migration.since) or grace_expired):
            self._log_event(name, "is over")
            return migrations.finish(catalogue, name)
        return None

    def _is_down(self, node: int) -> bool:
        return not self.is_reachable(node) and self.report_age_ns(node) >= NODE_DOWN_NS

    def _cut_over(
        self, catalogue: Catalogue, name: str, progress: _Progress, skipped: list[int]
    ) -> Catalogue:
        """Give the keys to their new owners. `skipped` are the nodes that a drop has not waited for."""
        if skipped:
            nodes = ", ".join(map(str, skipped))
            reason = f"{name}: dropped without node {nodes}, which erases any copy when it returns"
            catalogue = with_decision(catalogue, self.context.wall_ms, reason)
        keys = sum(each.brought for each in progress.values())
        compared = sum(each.compared for each in progress.values())
        self._log_event(name, "switched", keys=keys, compared=compared)
        return migrations.cut_over(catalogue, name, _read_tokens(catalogue.migrations[name], progress))

    def _restart_if_overdue(self, catalogue: Catalogue, name: str, state: MigrationState) -> Catalogue | None:
        """End the freeze of a migration whose change feed is armed, if it has lasted too long. The targets
        would record further copies as changes, so they are replaced.
        """
        if self.context.now_ns - state.stage_started_ns <= MAX_FREEZE_TIMEOUT_NS:
            return None
        self._log_event(name, "begins anew", reason="the new shards have not started their change feed")
        return self._restart(catalogue, name)

    def _restart(self, catalogue: Catalogue, name: str) -> Catalogue:
        return self._apply_or_abort(
            catalogue, name, lambda name: migrations.restart(catalogue, name, self.candidate_nodes)
        )

    def _fence_backends(self, catalogue: Catalogue, migration: Migration, state: MigrationState) -> bool:
        """Fence a dropped keyspace's external backends, and return whether the drop may proceed.

        Without the fence, a backend would keep serving nodes that have not seen the drop. An unresponsive
        backend is given up on after `FENCE_TIMEOUT_NS`.
        """
        if (
            not self.unconfirmed_nodes(migration.since)
            or self.context.now_ns - state.stage_started_ns > FENCE_TIMEOUT_NS
        ):
            return True
        groups = [
            each for each in catalogue.keyspaces.values() if each.space and each.number in migration.sources
        ]
        urls = {Claim.parse(group.space).at(migration.since): group.options["url"] for group in groups}
        for space, url in urls.items():
            if space not in state.fences:
                state.fences[space] = False
                callbacks = partial(state.on_fenced, space), partial(state.on_fence_failed, space)
                self.context.call_engine(url, partial(fence_existing_namespace, space), *callbacks)
        return all(state.fences[space] for space in urls)

    def _can_remove_without_worker(self, migration: Migration, source: int, may_lose_votes: bool) -> bool:
        """Return whether a source group that has no migration worker can be removed after the cutover.

        A log-replicated group is kept, because other groups may ask it for transaction outcomes after any
        delay. Only a drop or FORCE gives up on one that has no leader.
        """
        return source not in migration.retained_sources and (
            (may_lose_votes and not self._eligible_worker(source, 0))
            or not is_log_replicated(self.protocol_of_group(source))
        )

    def _freeze(self, catalogue: Catalogue, name: str, migration: Migration) -> Catalogue:
        """Return the catalogue with the migration in its frozen stage, in which its sources accept no
        commands.
        """
        protocols = {source: self.protocol_of_group(source) for source in migration.sources if source}
        fenced = [
            source
            for source, protocol in protocols.items()
            if majority_settles(protocol) or (migration.after is None and not is_log_replicated(protocol))
        ]
        absent = self._skippable_replicas(catalogue, migration)
        self._log_event(name, "sealed", absent=absent)
        if absent and migration.desired.force:
            nodes = ", ".join(map(str, absent))
            reason = f"{name}: migrated without node {nodes}: writes held only there are lost"
            catalogue = with_decision(catalogue, self.context.wall_ms, reason)
        return migrations.freeze(catalogue, name, absent, fenced)

    def _nodes_still_serving(self, migration: Migration) -> list[int]:
        """Return the members that have not confirmed the migration's current stage, and so may still accept
        requests for its source groups.

        If no source is log-replicated, unreachable nodes do not count, because a new epoch fences off their
        writes.
        """
        logs = any(is_log_replicated(self.protocol_of_group(source)) for source in migration.sources)
        return [node for node in self.unconfirmed_nodes(migration.since) if logs or self.is_reachable(node)]

    def _skippable_replicas(self, catalogue: Catalogue, migration: Migration) -> list[int]:
        """Return the unreachable nodes with a replica of a leaderless source group that the freeze need not
        wait for.

        A node can be skipped if the protocol needs only a majority of its replicas to hand over the data, or
        if the migration is forced.
        """
        absent = []
        for group in catalogue.keyspaces.values():
            protocol = self.protocol_of_group(group.number)
            if group.number in migration.sources and (
                majority_settles(protocol) or (migration.desired.force and not is_log_replicated(protocol))
            ):
                absent += [node for node in group.view.nodes if not self.is_reachable(node)]
        return sorted(set(absent))

    def _progress(self, migration: Migration) -> dict[int, MigrationProgress]:
        """Return each worker's reported progress in the current stage, by source group."""
        progress = {}
        for source, (node, incarnation) in migration.workers.items():
            report = self.reports.get(node)
            found = report.moves.get(source) if report and report.incarnation == incarnation else None
            if found is not None and found.drives and found.since == migration.since:
                progress[source] = found
        return progress

    def _awaits_worker(self, migration: Migration, state: MigrationState) -> bool:
        """Return whether a worker's node is silent but may be about to report: it has only paused, or this
        controller is new.
        """
        copying_ns = self.context.now_ns - state.stage_started_ns
        patience_ns = min(copying_ns // PATIENCE_DIVISOR, MAX_PATIENCE_NS)
        return migration.after is not None and any(
            node not in self.reports and self.report_age_ns(node) < NODE_DOWN_NS
            if self.is_reachable(node)
            else self.report_age_ns(node) < patience_ns
            for node, _ in migration.workers.values()
        )

    def _restart_reason(self, migration: Migration, progress: _Progress) -> str:
        """Return why a migration must be restarted, or an empty string if it can continue."""
        for source, (node, incarnation) in migration.workers.items():
            report = self.reports.get(node)
            if not self.is_reachable(node) or (report is not None and report.incarnation > incarnation):
                return f"node {node} is down or has restarted"
            if source in progress and progress[source].trouble:
                return progress[source].trouble
            leader = self._eligible_worker(source, node)
            if leader and leader[0] != node:
                return f"leadership moved from node {node} to node {leader[0]}"
        return ""

    def _worker_reassignments(self, migration: Migration) -> dict[int, tuple[int, int]]:
        """Return new (node, incarnation) workers for the source groups whose worker is missing or can no
        longer run.
        """
        found = {}
        for source in migration.sources:
            worker = migration.workers.get(source)
            leader = self._eligible_worker(source, worker[0] if worker else 0)
            if leader and worker != leader:
                found[source] = leader
        return found

    def _eligible_worker(self, source: int, worker: int) -> tuple[int, int] | None:
        """Return a reachable node and its incarnation that can migrate a source, preferring the current
        worker.
        """
        eligible = [
            (node, report.incarnation)
            for node, report in self.reports.items()
            if source in report.moves and self.is_reachable(node)
        ]
        return min(eligible, key=lambda found: (found[0] != worker, found), default=None)


def _are_workers_done(migration: Migration, progress: _Progress) -> bool:
    return all(source in progress and progress[source].done for source in migration.sources)


def _is_final(migration: Migration) -> bool:
    """Return whether a migration can no longer go back to an earlier stage.

    A frozen drop may have been acknowledged. Reopened sources would accept writes and then lose them.
    """
    return migration.stage == CLEARING or (migration.stage == FROZEN and migration.desired.drop)


def _is_preempted(catalogue: Catalogue, name: str) -> bool:
    """Return whether a requested change preempts the running migration: a new FORCE or a drop does.

    The running migration may be stuck and never finish.
    """
    requested, running = catalogue.desired.get(name), catalogue.migrations[name].desired
    if requested is None:
        return False
    return (requested.force and not running.force) or (requested.drop and not running.drop)


def _read_tokens(migration: Migration, progress: _Progress) -> dict[int, tuple[bytes, ...]]:
    """Return for each target the session tokens that a read must wait for, so that it sees the
    copied keys.
    """
    return {
        target: tuple(each.floors[target] for each in progress.values() if target in each.floors)
        for target in migration.targets
    }
