"""The controller's side of migrations: starts them, advances their stages, and restarts them after failures.

The workers report when a stage is done. Each step is one entry in the metadata log, so a new controller
continues where the previous one stopped.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

from comity.keyspaces import migrations
from comity.keyspaces.catalogue import Catalogue, DesiredState, KeyspaceError, Migration, with_decision
from comity.keyspaces.migrations import CLEARING, COPYING, FROZEN
from comity.keyspaces.options import AnyProtocol, is_log, majority_settles
from comity.node.control.migration.external_source import open_space
from comity.node.runtime.config import MILLISECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import MigrationProgress, NodeReport
from comity.protocols.engine.contract import Space

SEALED_NS, MOST_SEALED_NS = 400 * MILLISECOND_NS, 3200 * MILLISECOND_NS
"""The initial and maximum duration of a freeze. Clients wait while a source is frozen, so after the timeout
it is unfrozen. The next attempt gets twice as long, in case the machine is just slow.
"""
PAUSE_NS, MOST_PAUSE_NS = 1000 * MILLISECOND_NS, 30_000 * MILLISECOND_NS
WAITED_OUT_NS = 6000 * MILLISECOND_NS
"""This long after the cutover, every request that was routed to the old groups has been answered."""
SHUT_NS = 3500 * MILLISECOND_NS
"""How long a drop keeps trying to fence an external backend."""
DOWN_NS = 3000 * MILLISECOND_NS
"""A drop stops waiting for a node that is unreachable and has not reported for this long."""


class MigrationState:
    """The controller's in-memory timers and back-off state for one migration."""

    def __init__(self, since: int, now_ns: int) -> None:
        self.since = since
        self.since_ns = now_ns
        self.pause_ns = PAUSE_NS
        self.sealed_ns = SEALED_NS
        self.again_ns = 0
        """The source is not frozen again before this time."""
        self.anew_ns = 0
        """The migration is not restarted again before this time."""
        self.wait_ns = 100 * MILLISECOND_NS
        self.fences: dict[Space, bool] = {}
        """The fences requested from an external backend, each with whether it has been confirmed."""

    def raised(self, space: Space, _: object) -> None:
        """Record that the external backend has confirmed a fence."""
        self.fences[space] = True

    def not_raised(self, space: Space, _: object) -> None:
        """Forget a failed fence request, so that it is retried."""
        del self.fences[space]


@dataclass(eq=False)
class MigrationCoordinator:
    """Advances the running migrations, and starts those that are queued."""

    context: NodeContext
    reports: Mapping[int, NodeReport]
    present: Callable[[int], bool]
    """Returns whether a node is alive and connected."""
    nodes: migrations.Members
    """Returns the candidate nodes for a new group."""
    unconfirmed: Callable[[int], list[int]]
    protocol: Callable[[int], AnyProtocol]
    """Returns the replication protocol of a group."""
    lacking: Mapping[int, str] = field(default_factory=dict)
    """The groups whose protocol is not installed on this node, see `KeyRouter.unsupported`."""
    silent_ns: Callable[[int], int] = lambda _: 0
    """Returns the time since a node last reported."""
    _looked: dict[str, MigrationState] = field(default_factory=dict)

    def forget(self) -> None:
        """Discard all in-memory state, because this node has just become the controller."""
        self._looked.clear()

    def next(self, catalogue: Catalogue) -> Catalogue | None:
        """Return the catalogue with one migration started or advanced, or None if there is nothing to do."""
        for name in [name for name in self._looked if name not in catalogue.migrations]:
            del self._looked[name]
        for name, move in catalogue.migrations.items():
            after = self._step(catalogue, name, move)
            if after is not None:
                return after
        for name in catalogue.desired:
            if migrations.may_begin(catalogue, name):
                return self._try(
                    catalogue, name, lambda name: migrations.begin(catalogue, name, self.nodes, {})
                )
        return None

    def _try(self, catalogue: Catalogue, name: str, change: Callable[[str], Catalogue]) -> Catalogue:
        try:
            return change(name)
        except KeyspaceError as error:
            self._note(name, "given up", reason=str(error))
            return migrations.abort(catalogue, name, str(error))

    def _note(self, name: str, what: str, **fields: object) -> None:
        self.context.note("move " + what, keyspace=name, **fields)

    def _step(self, catalogue: Catalogue, name: str, move: Migration) -> Catalogue | None:
        """Return the catalogue with one migration advanced, restarted or aborted, or None if it must wait."""
        if move.after is not None and any(source in self.lacking for source in move.sources):
            return None  # The source's protocol is not installed here, so leave this to another controller.
        now = self.context.now_ns
        looked = self._looked.get(name)
        if looked is None:
            looked = self._looked[name] = MigrationState(move.since, now)
        elif looked.since != move.since:
            looked.since, looked.since_ns = move.since, now
        told = self._told(move)
        if reason := next((each.impossible for each in told.values() if each.impossible), ""):
            self._note(name, "given up", reason=reason)
            return migrations.abort(catalogue, name, reason)
        if (reason := self._lost(move, told)) and move.stage != CLEARING:
            if now < looked.anew_ns:
                return None
            looked.anew_ns, looked.wait_ns = now + looked.wait_ns, min(2 * looked.wait_ns, MOST_PAUSE_NS)
            self._note(name, "begins anew", reason=reason)
            return self._try(catalogue, name, lambda name: migrations.restart(catalogue, name, self.nodes))
        wished = catalogue.desired.get(name)
        if move.stage == COPYING and wished is not None and _overtakes(wished, move.desired):
            return self._try(catalogue, name, lambda name: migrations.restart(catalogue, name, self.nodes))
        if drivers := self._drivers(move):
            return migrations.assign_workers(catalogue, name, drivers)
        done = all(source in told and told[source].done for source in move.sources)
        awaited: list[int] = []
        if move.after is None and move.stage != CLEARING:
            awaited = [] if done or move.retained_sources else self._serving(move)
            # A drop discards the data anyway, so it does not need the workers to finish.
            done = done or move.stage == COPYING or not self._serving(move)
        if move.stage == COPYING:
            if done and now >= looked.again_ns:
                return self._seal(catalogue, name, move)
        elif move.stage == FROZEN:
            if set(self._absent(catalogue, move)) > set(move.absent):
                return self._seal(catalogue, name, move)
            if not all(map(self.present, awaited)):
                if any(self.present(node) or self.silent_ns(node) < DOWN_NS for node in awaited):
                    return None  # Reopening the source would only delay the drop.
                done = True
            if done and move.after is None and not self._shut(catalogue, move, looked):
                return None
            if done:
                if awaited:
                    nodes = ", ".join(map(str, awaited))
                    reason = f"{name}: dropped without node {nodes}, which erases its copy when it returns"
                    catalogue = with_decision(catalogue, self.context.wall_ms, reason)
                keys = sum(each.brought for each in told.values())
                self._note(name, "switched", keys=keys, compared=sum(each.compared for each in told.values()))
                return migrations.cut_over(catalogue, name, _floors(move, told))
            if now - looked.since_ns > looked.sealed_ns:
                looked.again_ns = now + looked.pause_ns
                looked.pause_ns = min(2 * looked.pause_ns, MOST_PAUSE_NS)
                looked.sealed_ns = min(2 * looked.sealed_ns, MOST_SEALED_NS)
                self._note(name, "opened again", pause_ms=looked.pause_ns // MILLISECOND_NS)
                return migrations.unfreeze(catalogue, name)
        else:
            waited_out = now - looked.since_ns > WAITED_OUT_NS
            cleared = all(
                told[source].done if source in told else self._ends_alone(move, source, waited_out)
                for source in move.sources
            )
            if cleared and (not self.unconfirmed(move.since) or waited_out):
                self._note(name, "is over")
                return migrations.finish(catalogue, name)
        return None

    def _shut(self, catalogue: Catalogue, move: Migration, looked: MigrationState) -> bool:
        """Fence a dropped keyspace's external backends, and return whether the drop may proceed.

        Without the fence, a backend would keep serving nodes that have not seen the drop. An unresponsive
        backend is given up on after `FENCE_TIMEOUT_NS`.
        """
        if not self.unconfirmed(move.since) or self.context.now_ns - looked.since_ns > SHUT_NS:
            return True
        groups = [each for each in catalogue.keyspaces.values() if each.space and each.number in move.sources]
        urls = {Space(group.space, move.since): group.options["url"] for group in groups}
        for space, url in urls.items():
            if space not in looked.fences:
                looked.fences[space] = False
                told = partial(looked.raised, space), partial(looked.not_raised, space)
                self.context.errand(url, partial(open_space, space), *told)
        return all(looked.fences[space] for space in urls)

    def _ends_alone(self, move: Migration, source: int, waited_out: bool) -> bool:
        """Return whether a source without a worker can be removed.

        A log is kept for a grace period, because other groups may still ask it for transaction outcomes.
        """
        return source not in move.retained_sources and (waited_out or not is_log(self.protocol(source)))

    def _seal(self, catalogue: Catalogue, name: str, move: Migration) -> Catalogue:
        protocols = {source: self.protocol(source) for source in move.sources if source}
        fenced = [
            source
            for source, protocol in protocols.items()
            if majority_settles(protocol) or (move.after is None and not is_log(protocol))
        ]
        absent = self._absent(catalogue, move)
        self._note(name, "sealed", absent=absent)
        if absent and move.desired.force:
            nodes = ", ".join(map(str, absent))
            told = f"{name}: migrated without node {nodes}: writes held only there are lost"
            catalogue = with_decision(catalogue, self.context.wall_ms, told)
        return migrations.freeze(catalogue, name, absent, fenced)

    def _serving(self, move: Migration) -> list[int]:
        """Return the members that may still accept requests for the sources of a migration.

        Unreachable nodes do not count for leaderless sources, because the fence rejects their writes.
        """
        logs = any(is_log(self.protocol(source)) for source in move.sources)
        return [node for node in self.unconfirmed(move.since) if logs or self.present(node)]

    def _absent(self, catalogue: Catalogue, move: Migration) -> list[int]:
        """Return the unreachable replicas of leaderless sources that the freeze need not wait for.

        A replica can be skipped if a majority has every acknowledged write, or if the migration is forced.
        """
        absent = []
        for group in catalogue.keyspaces.values():
            protocol = self.protocol(group.number)
            if group.number in move.sources and (
                majority_settles(protocol) or (move.desired.force and not is_log(protocol))
            ):
                absent += [node for node in group.view.nodes if not self.present(node)]
        return sorted(set(absent))

    def _told(self, move: Migration) -> dict[int, MigrationProgress]:
        """Return each worker's reported progress in the current stage, by source group."""
        told = {}
        for source, (node, incarnation) in move.workers.items():
            report = self.reports.get(node)
            found = report.moves.get(source) if report and report.incarnation == incarnation else None
            if found is not None and found.drives and found.since == move.since:
                told[source] = found
        return told

    def _lost(self, move: Migration, told: Mapping[int, MigrationProgress]) -> str:
        """Return why a migration must be restarted, or an empty string if it can continue."""
        for source, (node, incarnation) in move.workers.items():
            report = self.reports.get(node)
            if not self.present(node) or (report is not None and report.incarnation > incarnation):
                return f"node {node} is down or has restarted"
            if source in told and told[source].trouble:
                return told[source].trouble
            leader = self._leader(source, node)
            if leader and leader[0] != node:
                return f"leadership moved from node {node} to node {leader[0]}"
        return ""

    def _drivers(self, move: Migration) -> dict[int, tuple[int, int]]:
        """Return new worker assignments for the sources whose worker is missing or can no longer run."""
        found = {}
        for source in move.sources:
            driver = move.workers.get(source)
            leader = self._leader(source, driver[0] if driver else 0)
            if leader and driver != leader:
                found[source] = leader
        return found

    def _leader(self, source: int, driver: int) -> tuple[int, int] | None:
        """Return a reachable node and its incarnation that can migrate a source, preferring the current
        worker.
        """
        leading = [
            (node, report.incarnation)
            for node, report in self.reports.items()
            if source in report.moves and self.present(node)
        ]
        return min(leading, key=lambda found: (found[0] != driver, found), default=None)


def _overtakes(wished: DesiredState, begun: DesiredState) -> bool:
    """Return whether a new request preempts the running copy, which may never finish. Force and drop do."""
    return (wished.force and not begun.force) or (wished.drop and not begun.drop)


def _floors(move: Migration, told: Mapping[int, MigrationProgress]) -> dict[int, tuple[bytes, ...]]:
    """Return for each target the session tokens that a read must wait for, so that it sees the
    copied keys.
    """
    return {
        target: tuple(each.floors[target] for each in told.values() if target in each.floors)
        for target in move.targets
    }
