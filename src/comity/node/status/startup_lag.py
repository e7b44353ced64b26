"""Finds out whether a node that has started has caught up, so that a rollout may stop the next one.

A replica cannot tell from its own log how far behind it is. So it asks its group for a read index, and has
caught up once it applies one promptly, which is possible under a steady load too. The metadata group comes
first, because its catalogue says which other replicas the node must have.

Two rules keep the nodes from failing the check all together. A replica that has passed is not checked again,
nor is a group that is created later. And a group from which nothing can be learned, as without a majority,
is excused for as long as that lasts.
"""

from dataclasses import dataclass

from comity.keyspaces.catalogue import GroupSpec
from comity.node.control.reconciler import CatalogueReconciler
from comity.node.groups.local import KeyedReplicaBase, LogReplicaBase
from comity.node.groups.log.catch_up import receiver_health
from comity.node.groups.peers import Peers
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.protocols.byzantine import ByzantineCore
from comity.replica import NEVER, Outcome, ReadAt
from comity.units import MILLISECOND_NS, SECOND_NS

TICK_NS = 100 * MILLISECOND_NS
PROMPT_NS = 2 * SECOND_NS
"""A replica must apply a read index within this time of asking for it."""
PATIENCE_NS = 10 * SECOND_NS
"""A group is excused after this long without a sign that the replica can catch up."""


@dataclass(eq=False)
class _Watch:
    """What is known about one replica that has not caught up yet."""

    sign_ns: int
    """The time of the last sign that it can catch up."""
    excused_until_ns: int = 0
    applied: int = 0
    request_id: int = 0
    asked_ns: int = -NEVER
    read_index: int | None = None

    def is_silent(self, now_ns: int) -> bool:
        return now_ns - self.sign_ns >= PATIENCE_NS

    def is_excused(self, now_ns: int) -> bool:
        return self.is_silent(now_ns) or now_ns < self.excused_until_ns


@dataclass(eq=False)
class StartupLag:
    """The check behind `/readyz?caught-up`. It sends nothing before the first probe, or once it has ended."""

    context: NodeContext
    router: KeyRouter
    peers: Peers
    reconciler: CatalogueReconciler

    def __post_init__(self) -> None:
        self._watches: dict[int, _Watch] | None = None
        """By group number, or None before the first probe."""
        self._has_passed = False
        self._timer = self.context.timers.register(TimerId.STARTUP_LAG, self._tick)

    def probe(self, can_serve: bool) -> bool:
        """Return whether a node that `can_serve` has caught up. The first call starts the check."""
        now_ns = self.context.now_ns
        if self._watches is None:
            self._watches = {0: _Watch(now_ns)} if 0 in self.router.replicas else {}
            self._timer.set(now_ns)
        if 0 in self._watches and not self._has_passed and self._sees_majority():
            return False
        passes = can_serve and all(watch.is_excused(now_ns) for watch in self._watches.values())
        self._has_passed |= passes
        return passes

    def _tick(self) -> None:
        watches, now_ns = self._watches or {}, self.context.now_ns
        if 0 in watches and self._check_metadata(watches[0]):
            # A node that is in service already leaves it only for a replica that proves to be behind.
            sign_ns = -NEVER if self._has_passed else now_ns
            numbers = {*self._specs(), *self.router.replicas} - {0}
            watches = {number: _Watch(sign_ns) for number in sorted(numbers)}
        if 0 not in watches:
            specs = self._specs()
            watches = {n: watch for n, watch in watches.items() if not self._check(n, specs.get(n), watch)}
        self._watches = watches
        self._timer.set(now_ns + TICK_NS if watches else NEVER)

    def _sees_majority(self) -> bool:
        """Return whether the metadata group has a majority, even if this node cannot reach its leader."""
        replica = self.router.default
        voters = replica.core.members.voters
        return bool(replica.leader) or 2 * sum(map(self.peers.is_in_service, voters)) > len(voters)

    def _specs(self) -> dict[int, GroupSpec]:
        return {spec.number: spec for spec in self.reconciler.metadata.catalogue.keyspaces.values()}

    def _note_sign(self, watch: _Watch) -> None:
        now_ns = self.context.now_ns
        if self._has_passed and watch.is_silent(now_ns):  # All nodes see the group return at the same time.
            watch.excused_until_ns = now_ns + 2 * PROMPT_NS
        watch.sign_ns = now_ns

    # -- each check advances a watch, and returns whether it has ended

    def _check_metadata(self, watch: _Watch) -> bool:
        metadata, replica = self.reconciler.metadata, self.router.default
        is_adopted = metadata.ready and metadata.version == replica.machine.catalogue[0]
        return self._check_log(replica, watch) and is_adopted

    def _check(self, number: int, spec: GroupSpec | None, watch: _Watch) -> bool:
        node, replica = self.context.node, self.router.replicas.get(number)
        if replica is None:
            if spec is None or number not in self.router.restoring:
                return True
            return self._await_admission(spec, watch)
        if replica.keyed:
            return self._check_keyed(replica, watch)
        if spec is None:  # A charter or the configuration defines the group.
            is_needed = node in replica.core.members.everyone()
        elif replica.uses_views and node in spec.nodes and node not in spec.view.nodes:
            return self._await_admission(spec, watch)
        else:  # No quorum counts on a replica that is still joining.
            is_needed = node in (*spec.view.nodes, *spec.view.outgoing)
        return not is_needed or self._check_log(replica, watch)

    def _await_admission(self, spec: GroupSpec, watch: _Watch) -> bool:
        """Watch a replica that takes no part in its group until it has copied the data of another."""
        others = set(spec.view.nodes) - {self.context.node}
        if self.router.default.leader and any(map(self.peers.is_in_service, others)):
            self._note_sign(watch)
        return False

    def _check_keyed(self, replica: KeyedReplicaBase, watch: _Watch) -> bool:
        """An excuse is final here, because a peer that returns may bring writes that all others lack."""
        core, node = replica.core, self.context.node
        if node not in core.current.nodes or watch.is_silent(self.context.now_ns):
            return True
        others = [peer for peer in core.current.nodes if peer != node]
        ahead = [peer for peer in others if not core.has_caught_up_with(peer)]
        is_copying = bool(replica.health())
        if any(map(self.peers.is_in_service, ahead)) or (
            is_copying and others and all(map(self.peers.is_in_service, others))
        ):
            self._note_sign(watch)
        return not (ahead or is_copying)

    def _check_log(self, replica: LogReplicaBase, watch: _Watch) -> bool:
        now_ns, applied = self.context.now_ns, replica.machine.applied
        if applied != watch.applied or _is_receiving_snapshot(replica):
            watch.applied = applied
            self._note_sign(watch)
        if now_ns - watch.asked_ns <= PROMPT_NS:
            return watch.read_index is not None and watch.read_index <= applied and not replica.health()
        replica.core_callbacks.pop(watch.request_id, None)
        if not replica.health():
            self._ask(replica, watch)
        return False

    def _ask(self, replica: LogReplicaBase, watch: _Watch) -> None:
        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, ReadAt):
                watch.read_index = outcome.index
                self._note_sign(watch)

        context = self.context
        watch.request_id, watch.asked_ns, watch.read_index = context.next_request_id(), context.now_ns, None
        replica.core_callbacks[watch.request_id] = on_outcome
        replica.core.read(context.now_ns, watch.request_id)
        context.wake(replica.key)


def _is_receiving_snapshot(replica: LogReplicaBase) -> bool:
    core = replica.core
    if isinstance(core, ByzantineCore) and core.transfer_client.trusted_offer is not None:
        return True
    return replica.installing_snapshot or bool(core.leader and receiver_health(replica))
