"""Finds out when a change of the write state is in effect on every node.

No lease can do this without slowing all writes, and a `gossip` replica accepts writes on its own. So every
member must confirm a block, by reporting three facts:

- `QUIET`: it rejects writes, and has answered those that its clients had sent before.
- `SETTLED`: every member has reported `QUIET` directly to it, so the writes that they had forwarded have
  arrived. Those have ended too, and no transaction is undecided.
- `DURABLE`: it would restart with the state, even without a quorum.

The node that waits keeps asking, and each node that is asked tells its facts to all others.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from comity.keyspaces.write_state import state_of
from comity.node.auth.acl import AccessControl
from comity.node.clients.connection import Connection
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.log.replica import LogReplica
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

QUIET, SETTLED, DURABLE = 1, 2, 4
"""The facts, as bits."""
POLL_NS = 10 * MILLISECOND_NS
WRITE_KINDS = frozenset({messages.KIND_RELAY, messages.KIND_FORWARD, messages.KIND_CORE})
"""The messages that may carry a write, even one that has timed out. `QUIET` must not overtake them."""


class _Waiter(NamedTuple):
    since: int
    facts: int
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
    _facts: dict[int, int] = field(default_factory=dict)
    """What each node has reported for the current state."""
    _unfinished: list[tuple[Connection, int]] = field(default_factory=list)
    """The clients whose earlier commands may still write, each with its count of replies after those."""
    _locked: set[int] = field(default_factory=set)
    """The groups that have had locks at every check since all members were quiet."""
    _adopted_ns = _adopted_index = _quiet_ns = 0
    _all_quiet_ns = NEVER

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.WRITE_DRAIN, self._poll)

    def on_catalogue_changed(self) -> None:
        """Adopt the write state of a new catalogue."""
        before, state = self.access.gate.state, state_of(self.metadata.catalogue)
        self.access.set_write_state(state)
        if state.since == before.since:
            return
        self._facts, self._all_quiet_ns = {}, NEVER
        self._adopted_ns = self.context.now_ns
        self._adopted_index = self.metadata.router.default.machine.applied
        writers = self.access.clients.indirect_writers()
        self._unfinished = [(each, each.answered_commands + each.outstanding) for each in writers]
        if self.context.serving:
            self.jobs.sync_soon()

    def wait(self, facts: int, timeout_ns: int, done: Callable[[list[int]], None]) -> None:
        """Call `done` once the nodes have reported `facts` for this node's write state, or after the timeout.
        It receives the nodes that hold things up. `QUIET` alone does not wait for disconnected nodes.
        """
        now_ns = self.context.now_ns
        self._waiters.append(_Waiter(self.access.gate.state.since, facts, now_ns + timeout_ns, done))
        self._timer.advance(now_ns)

    def disconnected(self) -> list[int]:
        """Return the members to which this node has no connection."""
        connected = {self.context.node, *self.context.connected_peers}
        return sorted(set(self.metadata.members.everyone()) - connected)

    def on_report(self, peer: int, _group: int, report: messages.WriteDrainReport) -> None:
        """Record a peer's facts, and tell this node's if the peer asks."""
        if report.since == self.access.gate.state.since:
            self._facts[peer] = report.facts
            if report.is_query:
                self._announce(is_query=False)

    def _poll(self) -> None:
        self._announce(is_query=True)
        now_ns, members = self.context.now_ns, set(self.metadata.members.everyone())
        waiters, self._waiters = self._waiters, []
        for each in waiters:
            nodes = members.difference(self.disconnected()) if each.facts == QUIET else members
            # No node settles before all are quiet, so those that are not get the blame.
            behind = self._behind(nodes, each.facts & QUIET) or self._behind(nodes, each.facts)
            if each.since != self.access.gate.state.since:
                each.done(sorted(nodes))
            elif not behind or now_ns >= each.until_ns:
                each.done(behind)
            else:
                self._waiters.append(each)
        self._timer.set(now_ns + POLL_NS if self._waiters else NEVER)

    def _behind(self, nodes: Collection[int], facts: int) -> list[int]:
        return sorted(node for node in nodes if facts & ~self._facts.get(node, 0))

    def _announce(self, is_query: bool) -> None:
        context, facts = self.context, self._facts
        facts.setdefault(context.node, 0)
        if not facts[context.node] & QUIET and self._poll_quiet():
            facts[context.node] |= QUIET
            self._quiet_ns = context.now_ns
        if not facts[context.node] & SETTLED and self._poll_settled():
            facts[context.node] |= SETTLED
        if self.metadata.router.default.machine.durable >= self._adopted_index:
            facts[context.node] |= DURABLE
        report = messages.WriteDrainReport(self.access.gate.state.since, facts[context.node], is_query)
        for peer in sorted(context.connected_peers):
            is_early = context.flow.has_queued(peer, WRITE_KINDS, self._quiet_ns)
            sent = replace(report, facts=report.facts & DURABLE) if is_early else report
            context.send(peer, 0, messages.KIND_WRITE_DRAIN, messages.encode(sent))

    def _poll_quiet(self) -> bool:
        is_late = self._adopted_ns < self.context.deadlines.late_ns()
        self._unfinished = [
            (each, count)
            for each, count in self._unfinished
            if each.outstanding and each.answered_commands < count and not (each.closed and is_late)
        ]
        return not self._unfinished and self.metadata.router.has_answered(self._adopted_ns)

    def _poll_settled(self) -> bool:
        router = self.metadata.router
        if self._all_quiet_ns == NEVER:
            if self._behind(self.metadata.members.everyone(), QUIET):
                return False
            self._all_quiet_ns, self._locked = self.context.now_ns, set(router.replicas)
        # Reads take locks too, so all groups may never be free at once.
        self._locked &= {group.number for group in router.locked_replicas()}
        batches = [
            batch
            for group in router.replicas.values()
            if isinstance(group, LogReplica)
            for batch in group.writes.inflight_batches.values()
        ]
        return (
            not (self._locked or self.context.script_rejections)
            and router.has_answered(self._all_quiet_ns)
            and all(batch.closed_ns > self._all_quiet_ns for batch in batches)  # Even if it has timed out.
        )
