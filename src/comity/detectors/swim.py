"""SWIM (Das, Gupta & Motivala 2002) with Lifeguard (Dadgar, Phillips & Currey 2018).

Each protocol period, one member is pinged. If it does not respond, k others ping it. If that fails too, it is
suspected, and declared dead unless it refutes in time. Membership updates are piggybacked on these messages,
so the load per node is independent of the cluster's size.
"""

import heapq
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from comity.detectors.detector import Detector, Status, _no_log
from comity.detectors.dissemination import UpdateBuffer, times_to_send
from comity.detectors.membership import MemberState, MemberTable
from comity.detectors.messages import MAX_INCARNATION, Ack, Nack, Ping, PingRequest, Update
from comity.detectors.options import SwimOptions
from comity.detectors.probe import LocalHealth, Probe, Relay
from comity.detectors.suspicion import Suspicion
from comity.replica import NEVER, NodeId, SeededRng, Send


class Swim(Detector):
    """One member of a SWIM group.

    `incarnation` increases whenever this node refutes a suspicion. A restarted node may start at 0, because
    it also refutes what others remember about it.
    """

    def __init__(
        self,
        node: NodeId,
        members: Iterable[NodeId],
        stream: SeededRng,
        options: SwimOptions | None = None,
        *,
        incarnation: int = 0,
        note: Callable[..., None] = _no_log,
    ) -> None:
        super().__init__(node, note)
        self.options = options or SwimOptions()
        self.incarnation = incarnation
        self.stream = stream
        """The source of this detector's random choices."""
        self.table = MemberTable(stream)
        self.updates = UpdateBuffer(self.options.max_piggyback_bytes)
        self.health = LocalHealth(self.options.health_max if self.options.local_health else 0)
        self.has_left = False
        self.probe: Probe | None = None
        self._initial_members = sorted({*members} - {node})
        self._suspicions: dict[NodeId, Suspicion] = {}
        self._suspicion_deadlines: list[tuple[int, NodeId]] = []
        self._relays: dict[int, Relay] = {}
        """The pings sent on behalf of other nodes, by this node's probe number."""
        self._last_probe_number = 0
        self._period = 0
        """The number of protocol periods begun."""
        self._period_ends_ns = NEVER

    # -- lifecycle

    def start(self, now_ns: int) -> None:
        if len(self._initial_members) > self.options.max_members:
            raise ValueError(f"there are {len(self._initial_members)} other members: raise max_members")
        for node in self._initial_members:
            if node not in self.table.rows:
                self.table.add(node)
        self._period_ends_ns = now_ns + self.stream.below(self.options.interval_ns)
        self._schedule()

    def on_timer(self, now_ns: int) -> None:
        if self._relays:
            self._expire_relays(now_ns)
        if self.probe is not None and now_ns >= self.probe.indirect_at_ns:
            self._probe_indirectly(now_ns, self.probe)
        while self._suspicion_deadlines and self._suspicion_deadlines[0][0] <= now_ns:
            expires_ns, node = heapq.heappop(self._suspicion_deadlines)
            suspicion = self._suspicions.get(node)
            if suspicion is not None and suspicion.expires_ns == expires_ns:
                self._apply_update(now_ns, Update(node, Status.DEAD, suspicion.incarnation, self.node))
        if now_ns >= self._period_ends_ns:
            self._end_period(now_ns)
            self._begin_period(now_ns)
        self._schedule()

    def leave(self, now_ns: int) -> None:
        """Leave the group (SWIM 3.2): queue gossip that this node is dead, and stop refuting."""
        self.has_left = True
        self.updates.add(Update(self.node, Status.DEAD, self.incarnation, self.node))

    def _schedule(self) -> None:
        """Set `deadline_ns` to the earliest timer of the period, the probe, a suspicion or a relay."""
        deadline_ns = self._period_ends_ns
        if self.probe is not None:
            deadline_ns = min(deadline_ns, self.probe.indirect_at_ns)
        if self._suspicion_deadlines:
            deadline_ns = min(deadline_ns, self._suspicion_deadlines[0][0])
        for relay in self._relays.values():
            deadline_ns = min(deadline_ns, relay.nack_ns, relay.expires_ns)
        self.deadline_ns = deadline_ns

    # -- the probe (SWIM 3.1, Lifeguard LHA-Probe)

    def _begin_period(self, now_ns: int) -> None:
        self._period += 1
        self._period_ends_ns = now_ns + self.options.interval_ns * self.health.multiplier
        target = self.table.next_probe_target()
        if target is not None:
            self._last_probe_number += 1
            help_ns = now_ns + self.options.timeout_ns * self.health.multiplier
            self.probe = Probe(self._last_probe_number, target, help_ns)
            self._send_with_updates(target, Ping(self._last_probe_number))
        every = self.options.reconnect_periods
        if every and self._period % every == 0:
            dead = self.table.random_dead()
            if dead is not None:
                self._last_probe_number += 1
                self._send_with_updates(dead, Ping(self._last_probe_number))

    def _probe_indirectly(self, now_ns: int, probe: Probe) -> None:
        probe.indirect_at_ns = NEVER
        if probe.acknowledged:
            return
        request = PingRequest(probe.number, probe.target, self.options.local_health)
        probe.helpers = self.table.random_helpers(self.options.indirect, probe.target)
        probe.silent_helpers = list(probe.helpers)
        for helper in probe.helpers:
            self._send_with_updates(helper, request)

    def _end_period(self, now_ns: int) -> None:
        probe, self.probe = self.probe, None
        if probe is None or probe.acknowledged or probe.target not in self.table.rows:
            return
        self.health.degrade()
        if self._nacks_missed(probe):
            self.health.degrade()
        self._suspect(now_ns, probe)

    def _nacks_missed(self, probe: Probe) -> bool:
        """Return True if a member that was asked to probe indirectly sent neither an ack nor a nack, which
        suggests a problem at this node.
        """
        return bool(probe.silent_helpers)

    def _suspect(self, now_ns: int, probe: Probe) -> None:
        """Suspect the target of a failed probe, at its latest known incarnation."""
        incarnation = self.table.rows[probe.target].incarnation
        self._apply_update(now_ns, Update(probe.target, Status.SUSPECT, incarnation, self.node))

    def _on_probe_acked(self, probe: Probe) -> None:
        if not probe.acknowledged:
            probe.acknowledged = True
            probe.indirect_at_ns = NEVER
            self.health.improve()

    # -- messages

    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        if sender not in self.table.rows and not self._try_add_member(now_ns, sender):
            self.drop("not a member", sender)
            return
        if not isinstance(message, Ping | Ack | PingRequest | Nack):
            self.drop("not a message of SWIM", sender)
            return
        rows = self.table.rows
        for update in message.updates:
            row = rows.get(update.node)
            if row is None or not self._is_stale(update, row):
                self._on_update(now_ns, sender, update)
        if isinstance(message, Ping):
            self._send_with_updates(sender, Ack(message.number))
        elif isinstance(message, Ack):
            self._on_ack(now_ns, sender, message)
        elif isinstance(message, PingRequest):
            self._on_ping_request(now_ns, sender, message)
        elif (
            self.probe is not None
            and message.number == self.probe.number
            and sender in self.probe.silent_helpers
        ):
            self.probe.silent_helpers.remove(sender)
        self._schedule()

    def _on_ack(self, now_ns: int, sender: NodeId, message: Ack) -> None:
        relay = self._relays.get(message.number)
        if relay is not None and relay.target == sender:
            del self._relays[message.number]
            self._send_with_updates(relay.origin, Ack(relay.number))
            return
        probe = self.probe
        if probe is None or message.number != probe.number:
            return
        if sender == probe.target or sender in probe.helpers:
            self._on_probe_acked(probe)

    def _on_ping_request(self, now_ns: int, sender: NodeId, message: PingRequest) -> None:
        if message.target not in self.table.rows:
            self.drop("asked to ping a stranger", sender)
            return
        if len(self._relays) >= self.options.max_relays:
            self.drop("too many pings for others", sender)
            return
        self._last_probe_number += 1
        nack_ns = now_ns + self.options.timeout_ns * self.options.nack_percent // 100
        self._relays[self._last_probe_number] = Relay(
            sender,
            message.number,
            message.target,
            nack_ns if message.nack else NEVER,
            now_ns + self.options.interval_ns,
        )
        self._send_with_updates(message.target, Ping(self._last_probe_number))

    def _expire_relays(self, now_ns: int) -> None:
        """Send the nacks that are due for pings on behalf of others, and forget the expired ones."""
        for number, relay in list(self._relays.items()):
            if now_ns >= relay.nack_ns:
                relay.nack_ns = NEVER
                if relay.origin in self.table.rows:
                    self._send_with_updates(relay.origin, Nack(relay.number))
            if now_ns >= relay.expires_ns:
                del self._relays[number]

    def on_contact(self, now_ns: int, node: NodeId) -> None:
        """Count other traffic from the current probe's target as an ack. This does not clear a suspicion."""
        if self.probe is not None and node == self.probe.target:
            self._on_probe_acked(self.probe)
            self._schedule()

    def _send_with_updates(self, peer: NodeId, message: Ping | Ack | PingRequest | Nack) -> None:
        updates = self.updates.pick(
            self._priority_updates(peer), times_to_send(self.options.retransmit, len(self.table) + 1)
        )
        if updates:
            if isinstance(message, PingRequest):
                message = PingRequest(message.number, message.target, message.nack, updates)
            else:
                message = type(message)(message.number, updates)
        self._outgoing.append(Send(peer, message))

    def _priority_updates(self, peer: NodeId) -> tuple[Update, ...]:
        """Return the update that tells a peer it is suspect or dead, so that it can refute quickly.

        A suspect gets it only with the option `buddy` (Lifeguard's buddy system). Every message to a dead
        member carries it, because gossip would not reach that member.
        """
        row = self.table.rows.get(peer)
        if row is None or row.status is Status.ALIVE:
            return ()
        if row.status is Status.SUSPECT and not self.options.buddy:
            return ()
        return (Update(peer, row.status, row.incarnation, self.node),)

    # -- membership updates (SWIM 4.1, 4.2; Lifeguard LHA-Suspicion)

    def _on_update(self, now_ns: int, sender: NodeId, update: Update) -> None:
        if update.incarnation >= MAX_INCARNATION:
            self.drop("an incarnation beyond refutation", sender)
        elif update.node == self.node:
            self._on_update_about_self(update)
        elif update.node in self.table.rows or self._try_add_from_update(now_ns, update):
            self._apply_update(now_ns, update)

    def _is_stale(self, update: Update, row: MemberState) -> bool:
        """Return True if an update is neither newer than the stored state nor a new confirmation of a
        suspicion.
        """
        if update.incarnation != row.incarnation:
            return update.incarnation < row.incarnation
        if update.status != row.status or row.status is not Status.SUSPECT:
            return update.status <= row.status
        return not self._suspicions[update.node].is_new_confirmation(update.source)

    def _on_update_about_self(self, update: Update) -> None:
        if update.status == Status.ALIVE:
            # Others may remember a higher incarnation from before this node restarted.
            self.incarnation = max(self.incarnation, update.incarnation)
        elif update.incarnation >= self.incarnation and not self.has_left:
            self._refute(update)

    def _refute(self, update: Update) -> None:
        """Refute a suspicion with a higher incarnation, which only the node itself may issue (SWIM 4.2)."""
        self.incarnation = update.incarnation + 1
        self.updates.add(Update(self.node, Status.ALIVE, self.incarnation, self.node))
        self.health.degrade()
        self.log_event("refuted", incarnation=self.incarnation, source=update.source)

    def _apply_update(self, now_ns: int, update: Update) -> None:
        node, status = update.node, Status(update.status)
        held = self._suspicions.get(node)
        if not self.table.apply(node, status, update.incarnation):
            same = held is not None and status is Status.SUSPECT and held.incarnation == update.incarnation
            if same and held is not None and held.confirm(update.source):
                heapq.heappush(self._suspicion_deadlines, (held.expires_ns, node))
                self.updates.add(update)
            return
        self._suspicions.pop(node, None)
        if status is Status.SUSPECT:
            living = len(self.table) + 1 - self.table.dead_count
            suspicion = Suspicion(self.options, now_ns, update.incarnation, update.source, living)
            self._suspicions[node] = suspicion
            heapq.heappush(self._suspicion_deadlines, (suspicion.expires_ns, node))
        self._compact_deadlines()
        self.updates.add(update)
        self._report_transition(node, status, update.incarnation)

    def _compact_deadlines(self) -> None:
        if len(self._suspicion_deadlines) > 8 * len(self._suspicions) + 64:
            self._suspicion_deadlines = [(trial.expires_ns, node) for node, trial in self._suspicions.items()]
            heapq.heapify(self._suspicion_deadlines)

    # -- members

    def _try_add_from_update(self, now_ns: int, update: Update) -> bool:
        return update.status != Status.DEAD and self._try_add_member(now_ns, update.node)

    def _try_add_member(self, now_ns: int, node: NodeId) -> bool:
        """Add an unknown node as a member if `open_group` allows that and the member table is not full.
        Return True if it was added.
        """
        if not self.options.open_group or node == self.node or len(self.table) >= self.options.max_members:
            return False
        self.add_member(now_ns, node)
        self.updates.add(Update(node, Status.ALIVE, 0, self.node))
        self._report_transition(node, Status.ALIVE, 0)
        return True

    def add_member(self, now_ns: int, node: NodeId) -> None:
        if node == self.node or node in self.table.rows:
            return
        if len(self.table) >= self.options.max_members:
            raise ValueError(f"node {node} would be member {len(self.table) + 1}: raise max_members")
        self.table.add(node)

    def remove(self, now_ns: int, node: NodeId) -> None:
        if node not in self.table.rows:
            return
        self.table.remove(node)
        self.updates.forget(node)
        self._suspicions.pop(node, None)
        if self.probe is not None and self.probe.target == node:
            self.probe = None
        for number, relay in list(self._relays.items()):
            if node in (relay.origin, relay.target):
                del self._relays[number]
        self._schedule()

    @property
    def members(self) -> tuple[NodeId, ...]:
        return tuple(sorted(self.table.rows))

    # -- queries

    def state(self, node: NodeId) -> Status:
        if node == self.node:
            return Status.ALIVE
        row = self.table.rows.get(node)
        return Status.DEAD if row is None else row.status

    def level(self, now_ns: int, node: NodeId) -> float:
        state = self.state(node)
        if state is Status.ALIVE:
            probing_indirectly = (
                self.probe is not None and self.probe.target == node and bool(self.probe.helpers)
            )
            return (
                0.5 if probing_indirectly and self.probe is not None and not self.probe.acknowledged else 0.0
            )
        suspicion = self._suspicions.get(node)
        if suspicion is None:
            return 2.0
        return 1 + min(0.999, (now_ns - suspicion.since_ns) / (suspicion.expires_ns - suspicion.since_ns))

    def suspects(self, now_ns: int) -> tuple[NodeId, ...]:
        return tuple(sorted(node for node, row in self.table.rows.items() if row.status is not Status.ALIVE))

    def check(self) -> None:
        rows = self.table.rows
        if self.node in rows:
            raise self._invariant_error("the member table contains the local node")
        for node, row in rows.items():
            suspicion = self._suspicions.get(node)
            if (suspicion is not None) is not (row.status is Status.SUSPECT):
                raise self._invariant_error(
                    f"node {node} is {row.status.name}, suspicion timer running: {suspicion is not None}"
                )
            if suspicion is not None and suspicion.incarnation != row.incarnation:
                raise self._invariant_error(
                    f"node {node} is suspected at incarnation "
                    f"{suspicion.incarnation} but has {row.incarnation}"
                )
            if suspicion is not None and (suspicion.expires_ns, node) not in self._suspicion_deadlines:
                raise self._invariant_error(f"the suspicion of node {node} would never expire")
        if self.table.dead_count != sum(row.status is Status.DEAD for row in rows.values()):
            raise self._invariant_error(f"the count of dead members ({self.table.dead_count}) is wrong")
        for update in self.updates.updates():
            held = rows.get(update.node)
            known = update.node == self.node and update.incarnation <= self.incarnation
            if not known and (held is None or held.incarnation != update.incarnation):
                raise self._invariant_error(f"it gossips {update}, which is not in its member table")
        if not 0 <= self.health.score <= self.health.max_score:
            raise self._invariant_error(f"its health score is {self.health.score}")
        if len(self._relays) > self.options.max_relays or len(rows) > self.options.max_members:
            raise self._invariant_error("its state exceeds the size limits")

    def status(self) -> Mapping[str, Any]:
        return {
            "kind": "swim",
            "incarnation": self.incarnation,
            "health": self.health.score,
            "dropped": self.dropped,
            "news": len(self.updates),
            "members": {
                str(node): {"status": row.status.name.lower(), "incarnation": row.incarnation}
                for node, row in sorted(self.table.rows.items())
            },
        }
