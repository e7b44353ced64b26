"""Evaluates the alert rules, and sends deduplicated notifications.

The metadata leader checks the status of all nodes every few seconds. A condition that persists is recorded in
the catalogue, then notified, then marked as notified. A new leader therefore continues where the previous one
stopped, and at worst repeats a notification. Each node raises the alert for a missing leader by itself.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

from comity.formats import resp
from comity.keyspaces.catalogue import Alert, with_alerts
from comity.node.control.metadata_group import ControlGroup
from comity.node.runtime.alert_rules import RULES, AlertInput, silences
from comity.node.runtime.config import MILLISECOND_NS, SECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import NodeStatus
from comity.node.runtime.timers import TimerId
from comity.node.status.cluster import ClusterStatus

LOOK_NS = 5 * SECOND_NS
ENDS_NS = 30 * SECOND_NS
"""An alert is resolved once its condition has been absent for this long."""
LEADERLESS_NS = 30 * SECOND_NS
MOST = 200
"""The maximum number of active alerts."""
LEADERLESS = "no-control-group"


@dataclass(eq=False)
class AlertManager:
    """Raises, notifies and resolves alerts. Only the metadata leader evaluates the rules."""

    context: NodeContext
    control: ControlGroup
    sights: ClusterStatus
    tell: Callable[[str, bytes, Callable[[bool], None]], None]
    """Sends a notification, see `DriverHooks.send_alert`."""
    _found_ns: dict[str, tuple[int, int]] = field(default_factory=dict)
    """The first and the latest time at which each alert's condition was detected."""
    _said: dict[int, tuple[NodeStatus, ...]] = field(default_factory=dict)
    """The last two distinct statuses of each node, from which the rules compute rates."""
    _texts: Mapping[str, str] = field(default_factory=dict)
    """The message of each alert whose condition held in the latest evaluation."""
    _looked_ns: int = 0
    _changing: bool = False
    """Whether a catalogue change for alerts is in flight."""
    _telling: set[str] = field(default_factory=set)
    """The alerts whose notification is being sent."""
    _told: set[str] = field(default_factory=set)
    """The alerts that were notified but are not marked as such in the catalogue yet."""
    _led_ns: int = 0
    """When this node last knew of a metadata leader."""
    _alone: bool = False
    """Whether this node has sent the alert for the current absence of a leader."""

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.ALERTS, self.wake)

    def start(self) -> None:
        """Schedule the first evaluation."""
        self._led_ns = self.context.now_ns
        self.timer.set(self.context.now_ns + LOOK_NS)

    def wake(self) -> None:
        """Check for a missing leader. On the leader, also evaluate the rules and send pending
        notifications.
        """
        now_ns = self.context.now_ns
        self.timer.set(now_ns + LOOK_NS)
        self._look_for_a_leader(now_ns)
        if not self.control.leads:
            self._found_ns.clear()
            self._told.clear()
            self._said.clear()
            self._looked_ns = 0
            return
        self.sights.look()
        fresh = self.sights.fresh()
        for node, (_, sight) in fresh.items():
            last = self._said.get(node, ())[-1:]
            if not last or last[0].at_ms != sight.at_ms:
                self._said[node] = (*last, sight)
        if self._looked_ns:  # Skip the first round, in which most peers have not responded yet.
            self._find(now_ns, self._wrong(self._picture(now_ns, fresh)))
            self._settle(now_ns)
        self._looked_ns = now_ns
        for name, alert in self.control.catalogue.alerts.items():
            if not alert.notified and name not in self._telling | self._told:
                self._tell(name, alert)

    def _look_for_a_leader(self, now_ns: int) -> None:
        """Send an alert if this node has known no metadata leader for `NO_LEADER_TIMEOUT_NS`."""
        leader = self.control.directory.default.leader
        if leader:
            self._led_ns, self._alone = now_ns, False
        elif now_ns - self._led_ns > LEADERLESS_NS and not self._alone:
            self._alone = True
            seconds = LEADERLESS_NS // SECOND_NS
            text = f"node {self.context.node} has had no metadata group leader for {seconds} s"
            self._send(f"{LEADERLESS} cluster", text, self.context.wall_ms, firing=True)

    def _find(self, now_ns: int, found: Mapping[str, str]) -> None:
        """Update the first and latest detection times of the conditions that currently hold."""
        known = self.control.catalogue.alerts
        for name in known:
            self._found_ns.setdefault(name, (now_ns, now_ns))  # It may have been raised by a previous leader.
        for name in found:
            since_ns, last_ns = self._found_ns.get(name, (now_ns, now_ns))
            interrupted = name not in known and now_ns - last_ns > 2 * LOOK_NS
            self._found_ns[name] = (now_ns if interrupted else since_ns, now_ns)
        self._texts = found

    def _settle(self, now_ns: int) -> None:
        """Record new, resolved and notified alerts in the catalogue.

        Only one change is in flight at a time. The next evaluation picks up whatever is left.
        """
        known = self.control.catalogue.alerts
        patience = {rule.name: rule.patience_s * SECOND_NS for rule in RULES}
        begun = {
            name: Alert(self.context.wall_ms, text)
            for name, text in self._texts.items()
            if name not in known and now_ns - self._found_ns[name][0] >= patience[name.partition(" ")[0]]
        }
        begun = dict(list(begun.items())[: max(0, MOST - len(known))])
        over = {name for name, (_, last_ns) in self._found_ns.items() if now_ns - last_ns >= ENDS_NS}
        self._found_ns = {
            name: found for name, found in self._found_ns.items() if name in known or name not in over
        }
        self._told &= known.keys()
        ended, told = over & known.keys(), set(self._told)
        if self._changing or not (begun or ended or told):
            return
        self._changing = True
        edit = partial(with_alerts, begun=begun, ended=ended, told=told)

        def done(reply: bytes) -> None:
            self._changing = False
            self._look_soon()
            if reply == resp.OK:
                self._told -= told
                for name in ended:
                    self._found_ns.pop(name, None)
                    self._send(name, "resolved", self.context.wall_ms, firing=False)

        self.control.change(edit, "the alerts", lambda catalogue: edit(catalogue) is catalogue, done)

    def _picture(self, now_ns: int, seen: Mapping[int, tuple[int, NodeStatus]]) -> AlertInput:
        heard_ns, up = now_ns - 3 * LOOK_NS, {*self.sights.peers.up, self.context.node}
        fresh = {node: each for node, each in seen.items() if node in up and each[0] > heard_ns}
        catalogue = self.control.catalogue
        pairs = {node: said for node, said in self._said.items() if len(said) > 1}
        return AlertInput(
            members=self.control.members.everyone(),
            sights={node: sight for node, (_, sight) in fresh.items()},
            before={node: said[0] for node, said in pairs.items()},
            passed_s={node: (said[1].at_ms - said[0].at_ms) / 1000 for node, said in pairs.items()},
            wall_s=self.context.wall_ms / 1000,
            ahead_ms={
                node: sight.at_ms - self.context.wall_ms + (now_ns - at_ns) // MILLISECOND_NS
                for node, (at_ns, sight) in fresh.items()
            },
            names={0: "default", **{group.number: group.name for group in catalogue.keyspaces.values()}},
            commands_waiting=self.context.bounds.commands_waiting,
            ineffective_settings=self.sights.ineffective_settings(),
        )

    def _wrong(self, picture: AlertInput) -> dict[str, str]:
        off = silences(self.context.settings.text("comity-alerts-off"))
        silent = {name for name, until_s in off.items() if not until_s or picture.wall_s < until_s}
        found: dict[str, str] = {}
        for rule in RULES:
            if rule.name in silent:
                continue
            try:
                found |= {f"{rule.name} {subject}": text for subject, text in rule.find(picture).items()}
            except Exception as error:  # noqa: BLE001  # A faulty rule must not stop the node.
                self.context.defect(error, rule=rule.name)
        return found

    def _look_soon(self) -> None:
        self.timer.advance(self.context.now_ns + SECOND_NS // 10)

    def _tell(self, name: str, alert: Alert) -> None:
        """Send the notification for an alert in the catalogue, and remember whether it was delivered."""
        self._telling.add(name)
        self.context.note("alert", alert=name, text=alert.text)

        def then(told: bool) -> None:
            self._telling.discard(name)
            now = self.control.catalogue.alerts.get(name)
            if told and now is not None and now.since_ms == alert.since_ms:
                self._told.add(name)
                self._look_soon()

        self._send(name, alert.text, alert.since_ms, firing=True, then=then)

    def _send(
        self, name: str, text: str, since_ms: int, firing: bool, then: Callable[[bool], None] = lambda _: None
    ) -> None:
        addresses = self.context.settings.text("comity-alert-to")
        if not addresses:
            then(True)
            return
        rule, _, subject = name.partition(" ")
        message = {
            "alert": rule,
            "subject": subject,
            "text": text,
            "firing": firing,
            "since_ms": since_ms,
            "node": self.context.node,
        }
        self.tell(addresses, json.dumps(message).encode(), then)
