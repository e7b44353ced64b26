"""Notices that a local log replica is cut off or far behind while clients wait for its changes.

A client that waits sends nothing, so no request of its own can time out. The watch asks in its place: a
replica keeps up if the node is ready to serve it and a linearizable read returns. A replica that has not kept
up for the request deadline is reported. An election is over long before that, and so disturbs nobody.

A read would keep an idle group from quiescing, so one read in the metadata group vouches for all idle groups
until it goes unanswered. Checks are counted instead of time, so that a paused process first gets a chance to
catch up. Nothing runs while no client waits.
"""

from collections import defaultdict
from dataclasses import dataclass, field

from comity.node.groups.internal_requests import submit_empty_read
from comity.node.groups.local import ByzantineReplicaBase, LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.interruptions import Interruption
from comity.node.runtime.timers import TimerId
from comity.node.status.readiness import Readiness
from comity.replica import LINEARIZABLE, NEVER

CHECKS_PER_DEADLINE = 5
"""The number of checks within `NodeLimits.request_deadline_ns`."""


@dataclass(eq=False)
class _Progress:
    """What the watch knows about one awaited replica."""

    applied: int
    """The applied log index at the last check."""
    unconfirmed_checks: int = 0
    """The number of checks since the replica was last known to keep up, or was last reported."""


@dataclass(eq=False)
class DeliveryWatch:
    """Reports `Interruption.UNAVAILABLE` for the awaited replicas that do not keep up."""

    context: NodeContext
    router: KeyRouter
    readiness: Readiness
    _progress: dict[int, _Progress] = field(default_factory=dict)
    """The state of each awaited replica, by group ID."""
    _next_check_ns: int = 0

    def __post_init__(self) -> None:
        self._interval_ns = max(1, self.context.bounds.request_deadline_ns // CHECKS_PER_DEADLINE)
        self.context.timers.register_computed(TimerId.DELIVERY_WATCH, self._check, self._deadline_ns)

    def _deadline_ns(self) -> int:
        return self._next_check_ns if self.context.interruptions.listeners else NEVER

    def _check(self) -> None:
        context, before = self.context, self._progress
        self._next_check_ns, self._progress = context.now_ns + self._interval_ns, {}
        if context.stopping:  # It is not ready, but keeps up until it closes the connections.
            return
        vouched_for: dict[LogReplicaBase, list[_Progress]] = defaultdict(list)
        for number in sorted(context.interruptions.awaited_groups()):
            replica = self.router.serving_handle(number)
            if not isinstance(replica, LogReplicaBase):
                continue
            progress = self._progress[number] = before.get(number) or _Progress(replica.machine.applied)
            if progress.unconfirmed_checks >= context.request_timeout_ns // self._interval_ns:
                progress.unconfirmed_checks = 0
                context.log_event("waiting clients interrupted", keyspace=replica.name)
                context.interruptions.report(number, Interruption.UNAVAILABLE)
            witness = self._witness(replica, progress)
            progress.applied = replica.machine.applied
            progress.unconfirmed_checks += 1
            if not self.readiness.can_serve_shard(replica):
                continue
            if witness is None:
                progress.unconfirmed_checks = 0
            else:
                vouched_for[witness].append(progress)
        for witness, confirmed in vouched_for.items():
            self._read(witness, confirmed)

    def _witness(self, replica: LogReplicaBase, progress: _Progress) -> LogReplicaBase | None:
        """Return the replica in which a linearizable read shows that `replica` keeps up. Return None if none
        is needed.
        """
        if isinstance(replica, ByzantineReplicaBase):
            # It takes no internal requests, and needs no metadata group while a quorum of its own is heard.
            charter, is_heard = replica.core.roster.charter, self.readiness.peers.is_in_service
            return None if sum(map(is_heard, charter.replicas)) >= charter.quorum else self.router.default
        is_idle = progress.applied == replica.machine.applied and not replica.committed_entries
        can_read = LINEARIZABLE in replica.guarantees.levels and not replica.frozen
        return replica if can_read and (progress.unconfirmed_checks or not is_idle) else self.router.default

    def _read(self, witness: LogReplicaBase, confirmed: list[_Progress]) -> None:
        def finish(replies: list[bytes]) -> None:
            if replies[0][:1] != b"-":
                for progress in confirmed:
                    progress.unconfirmed_checks = 0

        submit_empty_read(witness, finish)
