"""Finds out when a change of the write state is in effect on every node.

No lease can do this without slowing all writes, and a `gossip` replica accepts writes on its own. So every
member must confirm a block, in two stages:

1. `QUIET`: it rejects writes, and has answered those that its clients had sent before.
2. `SETTLED`: every member has told it directly that it is quiet, so the writes that they had passed on have
   arrived. Those have ended too, no transaction is undecided, and the state would survive a crash.

The node that waits keeps asking, and each node that is asked tells its stage to all others.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from comity.keyspaces.write_state import state_of
from comity.node.auth.acl import AccessControl
from comity.node.clients.connection import Connection
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.log.replica import LogReplica
from comity.node.runtime import messages
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

DRAINING, QUIET, SETTLED = 0, 1, 2
POLL_NS = 10 * MILLISECOND_NS


class _Waiter(NamedTuple):
    since: int
    stage: int
    until_ns: int
    done: Callable[[list[int]], None]


@dataclass(eq=False)
class WriteDrain:
    """Puts the catalogue's write state into effect on this node, and tracks that on all nodes."""

    context: NodeContext
    metadata: MetadataGroup
    access: AccessControl
    jobs: StorageJobs
    _waiters: list[_Waiter] = field(default_factory=list)
    _stages: dict[int, int] = field(default_factory=dict)
    """The stage that each node has reached with the current state."""
    _unfinished: list[tuple[Connection, int]] = field(default_factory=list)
    """The clients whose earlier commands may still write, each with its count of replies after those."""
    _locked: set[int] = field(default_factory=set)
    """The groups that have had locks at every check since all members were quiet."""
    _adopted_ns = _adopted_index = 0
    _all_quiet_ns = NEVER

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.WRITE_DRAIN, self._poll)

    def on_catalogue_changed(self) -> None:
        """Adopt the write state of a new catalogue."""
        before, state = self.access.gate.state, state_of(self.metadata.catalogue)
        self.access.set_write_state(state)
        if state.since == before.since:
            return
        self._stages, self._all_quiet_ns = {}, NEVER
        self._adopted_ns = self.context.now_ns
        self._adopted_index = self.metadata.router.default.machine.applied
        writers = self.access.clients.indirect_writers()
        self._unfinished = [(each, each.answered_commands + each.outstanding) for each in writers]
        if self.context.serving:
            self.jobs.sync_soon()

    def wait(self, stage: int, timeout_ns: int, done: Callable[[list[int]], None]) -> None:
        """Call `done` once the nodes have reached `stage` with this node's write state, or after the timeout.
        It receives the nodes that hold things up. Only `SETTLED` waits for disconnected nodes.
        """
        self._waiters.append(
            _Waiter(self.access.gate.state.since, stage, self.context.now_ns + timeout_ns, done)
        )
        self._timer.advance(self.context.now_ns)

    def on_report(self, peer: int, _group: int, report: messages.WriteDrainReport) -> None:
        """Record a peer's stage, and tell this node's if the peer asks."""
        if report.since == self.access.gate.state.since:
            self._stages[peer] = report.stage
            if report.is_query:
                self._announce(is_query=False)

    def _poll(self) -> None:
        self._announce(is_query=True)
        context, members = self.context, self.metadata.members.everyone()
        connected = [node for node in members if node == context.node or node in context.connected_peers]
        waiters, self._waiters = self._waiters, []
        for each in waiters:
            nodes = members if each.stage == SETTLED else connected
            is_current = each.since == self.access.gate.state.since
            behind = self._behind(nodes, QUIET) or self._behind(nodes, each.stage)
            if not is_current:
                each.done(sorted(nodes))
            elif not behind or context.now_ns >= each.until_ns:
                each.done(behind)
            else:
                self._waiters.append(each)
        self._timer.set(context.now_ns + POLL_NS if self._waiters else NEVER)

    def _behind(self, nodes: Collection[int], stage: int) -> list[int]:
        return sorted(node for node in nodes if self._stages.get(node, DRAINING) < stage)

    def _announce(self, is_query: bool) -> None:
        context = self.context
        if self._behind([context.node], QUIET) and self._is_quiet():
            self._stages[context.node] = QUIET
        if self._stages.get(context.node) == QUIET and self._is_settled():
            self._stages[context.node] = SETTLED
        stage = self._stages.get(context.node, DRAINING)
        body = messages.encode(messages.WriteDrainReport(self.access.gate.state.since, stage, is_query))
        for peer in sorted(context.connected_peers):
            context.send(peer, 0, messages.KIND_WRITE_DRAIN, body)

    def _is_quiet(self) -> bool:
        now_ns, timeout_ns = self.context.now_ns, self.context.request_timeout_ns
        self._unfinished = [
            (each, count)
            for each, count in self._unfinished
            if each.outstanding
            and each.answered_commands < count
            and not (each.closed and now_ns > self._adopted_ns + timeout_ns)
        ]
        return not self._unfinished and self._has_answered(self._adopted_ns)

    def _is_settled(self) -> bool:
        router = self.metadata.router
        if self._all_quiet_ns == NEVER:
            if self._behind(self.metadata.members.everyone(), QUIET):
                return False
            self._all_quiet_ns, self._locked = self.context.now_ns, set(router.replicas)
        # Reads take locks too, so all groups may never be free at once.
        self._locked &= {number for number, group in router.replicas.items() if group.has_locks}
        batches = [
            batch
            for group in router.replicas.values()
            if isinstance(group, LogReplica)
            for batch in group.writes.inflight_batches.values()
        ]
        return (
            not (self._locked or self.context.script_rejections)
            and self._has_answered(self._all_quiet_ns)
            and all(batch.closed_ns > self._all_quiet_ns for batch in batches)  # Even if it has timed out.
            and router.default.machine.durable >= self._adopted_index
        )

    def _has_answered(self, until_ns: int) -> bool:
        """Return whether all groups have answered the requests that had arrived by this time."""
        router = self.metadata.router
        tables = router.replicas, router.proxies, router.retired_proxies
        return all(group.oldest_ns() > until_ns for table in tables for group in table.values())
