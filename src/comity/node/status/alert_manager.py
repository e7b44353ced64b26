"""Evaluates the alert rules, and sends deduplicated notifications.

The metadata leader checks the status of all nodes every few seconds. When a condition persists, it records an
alert in the catalogue, sends the notification, and marks the alert as notified once every destination has it.
A new leader therefore continues where the previous one stopped, and at worst repeats a notification. Each
node raises the alert for a missing leader, and its `AvailabilityAlert`, by itself.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from comity.formats import resp
from comity.keyspaces.catalogue import Alert, with_alerts
from comity.node.auth.write_gate import WriteGate
from comity.node.control.disk_stalls import DiskStalls
from comity.node.control.metadata_group import MetadataGroup
from comity.node.control.outdated_users import nodes_with_outdated_users
from comity.node.runtime.alert_rules import (
    DISK_STALLED_ALERT,
    KEYSPACE_UNAVAILABLE,
    RULES,
    USERS_OUTDATED_ALERT,
    AlertInput,
)
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages.core import NodeSample
from comity.node.runtime.timers import TimerId
from comity.node.status.alert_outbox import AlertOutbox, Notification
from comity.node.status.availability_alert import AvailabilityAlert
from comity.node.status.cluster import ClusterStatus
from comity.observe.cluster_view import split_alert_name
from comity.units import MILLISECOND_NS, SECOND_NS

EVALUATION_INTERVAL_NS = 5 * SECOND_NS
RESOLVE_AFTER_NS = 30 * SECOND_NS
"""An alert is resolved once its condition has been absent for this long."""
NO_LEADER_TIMEOUT_NS = 30 * SECOND_NS
STALL_MEMORY_NS = 3 * EVALUATION_INTERVAL_NS
"""How long a disk stall counts after its end, so that even a new leader evaluates a brief one."""
RETRY_FOR_NS = 3600 * SECOND_NS
"""How long a notification is retried, unless its alert is known to be still firing."""
MAX_ALERTS = 200
"""The maximum number of active alerts."""
NO_LEADER_ALERT = "no-control-group"


@dataclass(eq=False)
class AlertManager:
    """Raises, notifies and resolves alerts. Only the metadata leader evaluates the rules."""

    context: NodeContext
    metadata: MetadataGroup
    cluster_status: ClusterStatus
    stalls: DiskStalls
    gate: WriteGate
    unavailable: AvailabilityAlert
    send_alert: Callable[[str, bytes, Callable[[bool], None]], None]
    """Sends a notification, see `DriverHooks.send_alert`."""
    is_open: Callable[[], bool]
    """Returns whether this node should be secure, but admits clients without a login."""
    on_tick: Sequence[Callable[[], None]] = ()
    """Called on every node at each evaluation, for periodic work that needs no wake-up of its own."""
    _detected_ns: dict[str, tuple[int, int]] = field(default_factory=dict)
    """The first and the latest time at which each alert's condition was detected."""
    _status_samples: dict[int, tuple[NodeSample, ...]] = field(default_factory=dict)
    """The last two distinct statuses of each node, from which the rules compute rates."""
    _firing_conditions: Mapping[str, str] = field(default_factory=dict)
    """The message of each alert whose condition held in the latest evaluation."""
    _last_evaluation_ns: int = 0
    _change_in_flight: bool = False
    """Whether a catalogue change for alerts is in flight."""
    _notified_alerts: set[str] = field(default_factory=set)
    """The alerts whose notification was delivered, but that are not marked as notified in the
    catalogue yet.
    """
    _leader_seen_ns: int = 0
    """When this node last knew of a metadata leader."""
    _no_leader_notified: bool = False
    """Whether this node has sent the alert for the current absence of a leader."""
    _stall_notified: bool = False
    """Whether this node has sent the alert for its current disk stall."""

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.ALERTS, self.on_timer)
        self._outbox = AlertOutbox(self.context, self.send_alert)

    def start(self) -> None:
        """Schedule the first evaluation."""
        self._leader_seen_ns = self.context.now_ns
        self.timer.set(self.context.now_ns + EVALUATION_INTERVAL_NS)

    def on_timer(self) -> None:
        """Check for a missing leader. On the leader, also evaluate the rules and send pending
        notifications.
        """
        now_ns = self.context.now_ns
        self.timer.set(now_ns + EVALUATION_INTERVAL_NS)
        for work in self.on_tick:
            work()
        self._outbox.retry()
        self._check_leader(now_ns)
        self._check_own_disk()
        self.unavailable.evaluate(self._send, KEYSPACE_UNAVAILABLE.name in self.cluster_status.silences())
        if not self.metadata.is_leader:
            self._detected_ns.clear()
            self._notified_alerts.clear()
            self._status_samples.clear()
            self._last_evaluation_ns = 0
            return
        self.cluster_status.poll_peers()
        fresh = self.cluster_status.recent_statuses()
        for node, (_, status) in fresh.items():
            last = self._status_samples.get(node, ())[-1:]
            if not last or last[0].at_ms != status.at_ms:
                self._status_samples[node] = (*last, status)
        if self._last_evaluation_ns:  # Skip the first round, in which most peers have not responded yet.
            self._record_detections(now_ns, self._evaluate_rules(self._rule_input(now_ns, fresh)))
            self._update_catalogue(now_ns)
        self._last_evaluation_ns = now_ns
        for name, alert in self.cluster_status.recorded_alerts().items():
            if not alert.notified and name not in self._notified_alerts:
                self._notify(name, alert)

    def outdated_users(self) -> list[int]:
        """Return the members that have missed a revocation."""
        return nodes_with_outdated_users(self.metadata.catalogue)

    def _check_leader(self, now_ns: int) -> None:
        """Send one alert if this node has known no metadata leader for `NO_LEADER_TIMEOUT_NS`."""
        leader = self.metadata.router.default.leader
        if leader:
            self._leader_seen_ns, self._no_leader_notified = now_ns, False
        elif now_ns - self._leader_seen_ns > NO_LEADER_TIMEOUT_NS and not self._no_leader_notified:
            self._no_leader_notified = True
            seconds = NO_LEADER_TIMEOUT_NS // SECOND_NS
            text = f"node {self.context.node} has had no metadata group leader for {seconds} s"
            self._send(f"{NO_LEADER_ALERT} cluster", text, self.context.wall_ms, firing=True)

    def _check_own_disk(self) -> None:
        """Send one alert if this node's writes are stalled and the other nodes cannot take over, because they
        then cannot record an alert either.
        """
        stall = self.stalls.current
        if stall is None:
            self._stall_notified = False
        elif stall.blocks_writes and not self._stall_notified and not self.stalls.others_have_majority():
            self._stall_notified = True
            if DISK_STALLED_ALERT not in self.cluster_status.silences():
                name = f"{DISK_STALLED_ALERT} node {self.context.node}"
                self._send(name, stall.text, self.context.wall_ms, firing=True)

    def _record_detections(self, now_ns: int, found: Mapping[str, str]) -> None:
        """Update the first and latest detection times of the conditions that currently hold."""
        known = self.metadata.catalogue.alerts
        for name in known:
            self._detected_ns.setdefault(
                name, (now_ns, now_ns)
            )  # It may have been raised by a previous leader.
        for name in found:
            since_ns, last_ns = self._detected_ns.get(name, (now_ns, now_ns))
            interrupted = name not in known and now_ns - last_ns > 2 * EVALUATION_INTERVAL_NS
            self._detected_ns[name] = (now_ns if interrupted else since_ns, now_ns)
        for name in sorted(self._firing_conditions.keys() - known.keys()):
            if name.startswith(USERS_OUTDATED_ALERT):  # The controller ends these.
                self._send(name, "resolved", self.context.wall_ms, firing=False)
        self._firing_conditions = found

    def _update_catalogue(self, now_ns: int) -> None:
        """Propose a catalogue change that adds new alerts, removes resolved ones, and marks delivered ones as
        notified. Once it has committed, send a notification for each resolved alert.

        Only one change is in flight at a time. The next evaluation picks up whatever is left.
        """
        known = self.metadata.catalogue.alerts
        hold_ns = {rule.name: rule.pending_s * SECOND_NS for rule in RULES}
        raised = {
            name: Alert(self.context.wall_ms, text)
            for name, text in self._firing_conditions.items()
            if name not in known and now_ns - self._detected_ns[name][0] >= hold_ns[split_alert_name(name)[0]]
        }
        raised = dict(list(raised.items())[: max(0, MAX_ALERTS - len(known))])
        cleared = {
            name for name, (_, last_ns) in self._detected_ns.items() if now_ns - last_ns >= RESOLVE_AFTER_NS
        }
        self._detected_ns = {
            name: found for name, found in self._detected_ns.items() if name in known or name not in cleared
        }
        self._notified_alerts &= known.keys()
        ended = {name for name in cleared & known.keys() if not name.startswith(USERS_OUTDATED_ALERT)}
        notified = set(self._notified_alerts)
        if self._change_in_flight or not (raised or ended or notified):
            return
        self._change_in_flight = True
        edit = partial(with_alerts, begun=raised, ended=ended, notified=notified)

        def done(reply: bytes) -> None:
            """Handle the outcome of the catalogue change. If it has committed, announce the
            resolved alerts.
            """
            self._change_in_flight = False
            self._evaluate_soon()
            if reply == resp.OK:
                self._notified_alerts -= notified
                for name in sorted(ended):
                    self._detected_ns.pop(name, None)
                    self._send(name, "resolved", self.context.wall_ms, firing=False)

        self.metadata.change(edit, "the alerts", lambda catalogue: edit(catalogue) is catalogue, done)

    def _rule_input(self, now_ns: int, statuses: Mapping[int, tuple[int, NodeSample]]) -> AlertInput:
        cutoff_ns, up = (
            now_ns - 3 * EVALUATION_INTERVAL_NS,
            {*self.cluster_status.peers.up, self.context.node},
        )
        fresh = {node: each for node, each in statuses.items() if node in up and each[0] > cutoff_ns}
        catalogue = self.metadata.catalogue
        pairs = {node: samples for node, samples in self._status_samples.items() if len(samples) > 1}
        return AlertInput(
            members=self.metadata.members.everyone(),
            statuses={node: status for node, (_, status) in fresh.items()},
            previous={node: samples[0] for node, samples in pairs.items()},
            elapsed_s={node: (samples[1].at_ms - samples[0].at_ms) / 1000 for node, samples in pairs.items()},
            wall_s=self.context.wall_ms / 1000,
            ahead_ms={
                node: status.at_ms - self.context.wall_ms + (now_ns - at_ns) // MILLISECOND_NS
                for node, (at_ns, status) in fresh.items()
            },
            names={0: "default", **{group.number: group.name for group in catalogue.keyspaces.values()}},
            commands_waiting=self.context.bounds.commands_waiting,
            ineffective_settings=self.cluster_status.ineffective_settings(),
            disk_stalls={node: stall.text for node, stall in self.stalls.recent(STALL_MEMORY_NS).items()},
            absences=self.cluster_status.absences(),
            cluster_format=self.context.format,
            newest_formats=self.cluster_status.newest_formats(),
            is_open=self.is_open(),
            outdated_users=self.outdated_users(),
            voters=self.metadata.members.voters,
            gateways=self.metadata.gateways,
            standby_lag_ms=self.gate.latest.lag_ms(self.context.wall_ms),
        )

    def _evaluate_rules(self, rule_input: AlertInput) -> dict[str, str]:
        silenced = self.cluster_status.silences()
        found: dict[str, str] = {}
        for rule in RULES:
            if rule.name in silenced:
                continue
            try:
                found |= {f"{rule.name} {subject}": text for subject, text in rule.find(rule_input).items()}
            except Exception as error:  # noqa: BLE001  # A faulty rule must not stop the node.
                self.context.report_internal_error(error, rule=rule.name)
        return found

    def _evaluate_soon(self) -> None:
        self.timer.advance(self.context.now_ns + SECOND_NS // 10)

    def _notify(self, name: str, alert: Alert) -> None:
        """Send the notification for an alert in the catalogue, and remember when it was delivered."""
        message = self._message(name, alert.text, alert.since_ms, firing=True)
        if self._outbox.has(name, message):
            return
        self.context.log_event("alert", alert=name, text=alert.text)

        def is_current() -> bool:
            now = self.metadata.catalogue.alerts.get(name)
            return self.metadata.is_leader and now is not None and now.since_ms == alert.since_ms

        def on_delivered() -> None:
            if is_current():
                self._notified_alerts.add(name)
                self._evaluate_soon()

        self._outbox.add(name, Notification(message, is_current, on_delivered))

    def _send(self, name: str, text: str, since_ms: int, firing: bool) -> None:
        """Send a notification that the catalogue does not track: a resolution, or this node's own alert."""
        until_ns = self.context.now_ns + RETRY_FOR_NS
        if not firing:
            self.context.log_event("alert resolved", alert=name)

        def is_current() -> bool:
            if not firing and name in self.metadata.catalogue.alerts:
                return False  # Another leader has raised it again.
            return self.context.now_ns < until_ns or name in self.unavailable.alerts()

        self._outbox.add(name, Notification(self._message(name, text, since_ms, firing), is_current))

    def _message(self, name: str, text: str, since_ms: int, firing: bool) -> bytes:
        rule, subject = split_alert_name(name)
        message = {
            "alert": rule,
            "subject": subject,
            "text": text,
            "firing": firing,
            "since_ms": since_ms,
            "node": self.context.node,
        }
        return json.dumps(message).encode()
