"""Sends the key changes of local replicas to the nodes that ask for them; see `event_relay`."""

from collections.abc import Callable
from dataclasses import dataclass, field

from comity.node.groups.local import ByzantineReplicaBase, LogReplicaBase, Replica
from comity.node.groups.log.replica import LogReplica
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.event import KIND_ENTRY_EVENTS, EntryEvents, EventInterest
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.store.state.change_feed import UNWATCHED, Event
from comity.units import SECOND_NS

EXPIRY_NS = 10 * SECOND_NS
"""A node that has not repeated its interest for this long gets no more changes."""


@dataclass(eq=False)
class _Receiver:
    """A peer that listens."""

    interest: EventInterest
    expires_ns: int
    positions: dict[LogReplicaBase, int]
    """For each replica whose changes the peer gets, the last log index that was sent to it."""
    report_counts: dict[Replica, int]
    """For each replica of an external backend whose changes the peer gets, the messages sent to it."""


@dataclass(eq=False)
class EventSource:
    """The sending side of the relay."""

    context: NodeContext
    router: KeyRouter
    entry_events: Callable[[], list[Event]]
    """Returns the enabled notifications of the log entry that has just been applied."""
    _receivers: dict[int, _Receiver] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.EVENT_SOURCE, self._expire)
        self.context.settings.watch(self._configure)
        self.router.replica_watchers.append(self._on_routes_changed)

    def on_interest(self, peer: int, number: int, interest: EventInterest) -> None:
        """Adopt a peer's interest, and tell it how far each replica has come."""
        positions: dict[LogReplicaBase, int] = {}
        counts: dict[Replica, int] = {}
        if (receiver := self._receivers.get(peer)) is not None:
            before = receiver.interest
            if (interest.incarnation, interest.sequence) <= (before.incarnation, before.sequence):
                return
            if (interest.incarnation, interest.epoch) == (before.incarnation, before.epoch):
                positions, counts = receiver.positions, receiver.report_counts
        expires_ns = self.context.now_ns + EXPIRY_NS
        receiver = self._receivers[peer] = _Receiver(interest, expires_ns, positions, counts)
        self._timer.advance(receiver.expires_ns)
        self._configure()
        for replica in receiver.positions:
            if replica.leader and replica.machine.changes is not UNWATCHED:
                self._send(peer, replica, [], [])
        for external in receiver.report_counts:
            self._report(peer, external, [])

    def _on_routes_changed(self) -> None:
        """End the streams of groups that are about to be removed, whose gaps no later message would show."""
        self._configure()
        for peer, receiver in self._receivers.items():
            for replica in receiver.positions:
                if self._has_ended(replica):
                    self._send(peer, replica, [], [])

    def _has_ended(self, replica: LogReplicaBase) -> bool:
        is_replaced = replica.number in self.router.replaced_groups
        return is_replaced and isinstance(replica, LogReplica) and replica.has_last_writes

    def _configure(self) -> None:
        """Choose the replicas for each peer, and collect changes only if a peer needs them."""
        notifies, is_needed = bool(self.context.settings.text("notify-keyspace-events")), False
        for receiver in self._receivers.values():
            interest, held = receiver.interest, set(receiver.interest.held_groups)
            # A group that a migration is filling has had no write of a client yet.
            receiver.positions = {
                log: receiver.positions.get(
                    log, 0 if log.machine.changes is UNWATCHED else log.machine.applied
                )
                for log in (
                    self.router.log_replicas() if interest.wants_events or interest.wants_keys else ()
                )
                if log.number not in held and not isinstance(log, ByzantineReplicaBase)
            }
            is_needed |= bool(receiver.positions) and (notifies or interest.wants_keys)
            receiver.report_counts = {
                each: receiver.report_counts.get(each, 0)
                for each in (self.router.replicas.values() if interest.wants_keys else ())
                if each.is_external
            }
        self.context.changes.listen(self._on_change, wanted=is_needed)
        has_reports = any(each.report_counts for each in self._receivers.values())
        self.router.listen_to_backends(self._on_backend_change, wanted=has_reports)

    def _on_backend_change(self, group: int, keys: list[bytes] | None) -> None:
        replica = self.router.replicas.get(group)
        for peer, receiver in self._receivers.items():
            if replica is not None and replica in receiver.report_counts:
                self._report(peer, replica, keys)

    def _report(self, peer: int, replica: Replica, keys: list[bytes] | None) -> None:
        """Send changes to an external backend. It has no log, so the messages themselves are numbered."""
        receiver, database = self._receivers[peer], self.router.database_of(replica.number)
        interest, count = receiver.interest, receiver.report_counts[replica]
        receiver.report_counts[replica] = count + 1
        message = EntryEvents((interest.incarnation, interest.epoch), count, count + 1, 0, database, [], keys)
        self.context.send(peer, replica.number, KIND_ENTRY_EVENTS, messages.encode(message))

    def _on_change(self) -> None:
        changes = self.context.changes
        replica = self.router.replicas.get(changes.group)
        if not isinstance(replica, LogReplicaBase):
            return
        for peer, receiver in self._receivers.items():
            if replica in receiver.positions:
                events = self.entry_events() if receiver.interest.wants_events else []
                keys: list[bytes] | None = []
                if receiver.interest.wants_keys:
                    keys = None if changes.all_keys_changed else list(changes.changed_keys())
                if events or keys != []:
                    self._send(peer, replica, events, keys)

    def _send(
        self, peer: int, replica: LogReplicaBase, events: list[Event], keys: list[bytes] | None
    ) -> None:
        receiver, machine = self._receivers[peer], replica.machine
        message = EntryEvents(
            (receiver.interest.incarnation, receiver.interest.epoch),
            max(receiver.positions[replica], replica.unobserved_through),
            machine.applied,
            machine.applied_term,
            self.router.database_of(replica.number),
            events,
            keys,
            self._has_ended(replica),
        )
        receiver.positions[replica] = machine.applied
        self.context.send(peer, replica.number, KIND_ENTRY_EVENTS, messages.encode(message))

    def _expire(self) -> None:
        now_ns = self.context.now_ns
        self._receivers = {peer: each for peer, each in self._receivers.items() if each.expires_ns > now_ns}
        self._timer.set(min((each.expires_ns for each in self._receivers.values()), default=NEVER))
        self._configure()
