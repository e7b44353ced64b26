"""Collects the symptoms that a cluster shows, and looks for the cause of each."""

from collections.abc import Iterable
from typing import Any, NamedTuple

import hiredis

from comity.node.commands.pubsub.event_relay import REFRESH_NS
from comity.node.host import Host
from comity.protocols.raft import RaftCore
from comity.simulator.errors import Violation
from comity.simulator.runtime.process import Process
from comity.simulator.sim_profiles import RAFT
from comity.simulator.simulation import Simulation
from comity.store.machine.migration_cursor import REPLACED
from comity.units import MILLISECOND_NS
from comity_selftest.causes.conversation import Conversation, Request
from comity_selftest.causes.sources import Sources, after
from comity_selftest.causes.symptoms import (
    CLOSED,
    CONFLICT,
    DELAY,
    ELECTION,
    EVENTS,
    NEVER,
    NEW_VIEW,
    SLOW_NS,
    UNSUBSCRIBED,
    Symptom,
    symptom_of,
)
from comity_selftest.causes.timeline import AFTERMATH_NS, Cause, can_avoid

UNEXPLAINED = "unexplained"
"""The kind of violation."""
NOTICE_NS = 50 * MILLISECOND_NS
"""A node may log a cause, such as a handover, this much later than another node shows its effect."""
LOST_HEIR_NS = 1_000 * MILLISECOND_NS
"""How long the election may take that follows a failed handover."""
UNPAIRED_NS = 5_000 * MILLISECOND_NS
"""How long ago an unknown request may have been sent."""


class Finding(NamedTuple):
    """A symptom that a node has shown, and what the node depended on then."""

    symptom: Symptom
    text: str
    node: int
    from_ns: int
    to_ns: int
    needed: frozenset[int]
    """The node itself, the recent leaders, and all replicas of the modes other than Raft."""
    groups: set[frozenset[int]]
    """The voters of each Raft group."""


class Watch:
    """Observes a simulation from its start, without changing it."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation, self._world = simulation, simulation.world
        cluster = self._cluster = simulation.cluster
        self.sources = Sources(cluster)
        self.findings: list[Finding] = []
        self._conversations: dict[int, Conversation] = {}
        self._sampled_ns = 0
        self._leaders: dict[int, int] = {}
        """The latest leader of each group."""
        self._led_until_ns: dict[int, int] = {}
        """When each node was last replaced as the leader of a group."""
        self._candidacies: dict[str, dict[int, int]] = {}
        """By the name of a Raft group, the term for which each node has run since the latest election."""
        self._rivals: dict[int, list[int]] = {}
        """The nodes that were in a later term when a group's leader was elected. They depose it as soon as
        they are heard, which their disks or links may delay.
        """
        self._restarted_ns: dict[str, int] = {}
        """When each keyspace's migration last began anew."""
        simulation.nemesis.on_strike = self.sources.on_fault
        simulation.on_further_cluster = lambda other: after(other, "on_log_event", self._on_further_event)
        after(cluster, "send_bytes", self._on_sent)
        after(cluster, "send_reply", self._on_received)
        after(cluster, "forget_connection", self._on_ended)
        after(cluster, "close_connection", self._on_closed)
        after(cluster, "on_log_event", self._on_log_event)

    def verdict(self) -> Violation | None:
        """After the run, return the first symptom without a cause."""
        for connection in list(self._conversations):
            self._on_ended(connection)
        self.sources.add_delays(self._simulation.began_ns)
        finding = next((each for each in self.findings if not self.is_explained(each)), None)
        if finding is None:
            return None
        present = sorted(
            {
                f"{each.cause.name} {list(each.nodes or ())}".lower()
                for each in self.sources.timeline.during(finding.from_ns, finding.to_ns)
            }
        )
        unfit = f" These were present, but cannot cause it there: {', '.join(present)}" if present else ""
        detail = f"{finding.text}, and no fault or action explains it.{unfit}"
        return Violation(
            kind=UNEXPLAINED, detail=detail, time_ms=finding.to_ns // MILLISECOND_NS, node=finding.node
        )

    def is_explained(self, finding: Finding) -> bool:
        """Return whether a cause that can produce the symptom was present, at a place where it matters."""
        symptom = finding.symptom
        episodes = self.sources.timeline.during(finding.from_ns, finding.to_ns + NOTICE_NS)
        if any(
            each.cause in symptom.anywhere or (each.cause in symptom.here and finding.node in each.nodes)
            for each in episodes
        ):
            return True
        near = [each for each in episodes if each.cause in symptom.on_the_way]
        # Any node may be the heir of a leader, or the proxy of a node without a replica.
        # If the heir fails, the group is without a leader for longer than a handover takes.
        earlier = self.sources.timeline.during(finding.from_ns - LOST_HEIR_NS, finding.to_ns + NOTICE_NS)
        needs_any_node = any(each.cause is Cause.HANDOVER for each in earlier) or any(
            finding.node not in group for group in finding.groups
        )
        return bool(near) and (needs_any_node or not can_avoid(near, finding.needed, finding.groups))

    def note(self, symptom: Symptom, text: str, node: int, from_ns: int, rivals: Iterable[int] = ()) -> None:
        """Record a symptom that has taken from `from_ns` until now, and that `rivals` may have caused."""
        self.sources.check_links()
        needed, groups = self._dependencies(from_ns) if symptom.on_the_way else (set(), set())
        needed.update(rivals)
        to_ns = self._world.now_ns
        self.findings.append(Finding(symptom, text, node, from_ns, to_ns, frozenset({node, *needed}), groups))

    def _dependencies(self, from_ns: int) -> tuple[set[int], set[frozenset[int]]]:
        """Return the nodes that any request since `from_ns` may have needed, and the voters of each group."""
        former = (each for each, until_ns in self._led_until_ns.items() if until_ns > from_ns - AFTERMATH_NS)
        needed, groups = {*self._leaders.values(), *former}, set[frozenset[int]]()
        for host in self._hosts():
            for group in host.router.log_replicas():
                if isinstance(group.core, RaftCore):
                    groups.update(map(frozenset, (group.core.members.voters, group.core.members.outgoing)))
            for spec in host.metadata_group.catalogue.keyspaces.values():
                if spec.replication != RAFT:
                    needed.update(spec.nodes or self._cluster.processes)
        return needed, groups - {frozenset()}

    def _hosts(self) -> list[Host]:
        return [each.host for each in self._cluster.processes.values() if each.host is not None]

    # -- clients

    def _on_sent(self, process: Process, _generation: int, connection: int, data: bytes) -> None:
        if (conversation := self._conversations.get(connection)) is None:
            conversation = self._conversations[connection] = Conversation(process.number)
        now_ns = self._world.now_ns
        if now_ns > self._sampled_ns + NOTICE_NS:
            self._sampled_ns = now_ns
            self.sources.sample()
        conversation.on_sent(data, now_ns)

    def _on_received(self, connection: int, data: bytes) -> None:
        if (conversation := self._conversations.get(connection)) is None:
            return
        now_ns = self._world.now_ns
        for request, reply in conversation.on_received(data):
            if isinstance(reply, hiredis.ReplyError) and (symptom := symptom_of(str(reply))) is not None:
                text = f"{_shown(request)} got the error '{reply}'"
                sent_ns = request.sent_ns if request else now_ns - UNPAIRED_NS
                if not (symptom is CONFLICT and self._is_impatient(conversation.node, now_ns - sent_ns)):
                    self.note(symptom, text, conversation.node, sent_ns)
            if request is not None:
                self._end_request(conversation, request)
            conversation.answered_ns = now_ns

    def _is_impatient(self, node: int, waited_ns: int) -> bool:
        """Return whether a request has reached a deadline that is shorter than any delay with a cause."""
        host = self._cluster.processes[node].host
        return host is not None and host.context.bounds.request_deadline_ns <= waited_ns <= SLOW_NS

    def _end_request(self, conversation: Conversation, request: Request) -> None:
        now_ns = self._world.now_ns
        self.sources.on_answered(request, now_ns)
        since_ns = max(request.sent_ns, conversation.answered_ns)
        if now_ns - since_ns > SLOW_NS and not request.may_block:
            text = f"{_shown(request)} waited for {(now_ns - since_ns) // MILLISECOND_NS} ms"
            # With several groups, a lock may wait for its coordinator.
            needs_any_node = len(self._leaders) > 1 or request.may_need_every_node
            self.note(CONFLICT if needs_any_node else DELAY, text, conversation.node, since_ns)

    def _on_closed(self, connection: int) -> None:
        conversation = self._conversations.get(connection)
        if conversation is not None and (host := self._cluster.processes[conversation.node].host):
            request = conversation.waiting[0] if conversation.waiting else None
            text = f"the node closed a connection during {_shown(request)}"
            symptom, from_ns = CLOSED, request.sent_ns if request else self._world.now_ns
            if not conversation.is_paired:  # A node first waits for any replica to fill a gap.
                symptom = UNSUBSCRIBED
                from_ns = min(from_ns, self._world.now_ns - host.context.request_timeout_ns - REFRESH_NS)
            self.note(symptom, text, conversation.node, from_ns)
        self._on_ended(connection)

    def _on_ended(self, connection: int) -> None:
        if (conversation := self._conversations.pop(connection, None)) is not None:
            for request in conversation.waiting:
                self._end_request(conversation, request)
                conversation.answered_ns = self._world.now_ns

    # -- nodes

    def _on_log_event(self, node: int, event: str, /, **fields: Any) -> None:
        now_ns = self._world.now_ns
        self.sources.on_log_event(node, event, fields)
        if (symptom := EVENTS.get(event)) is not None:
            has_timed_out = str(fields.get("reason")).startswith("INDETERMINATE no answer")
            from_ns = now_ns - UNPAIRED_NS if has_timed_out else now_ns
            if fields.get("reason") == REPLACED:
                from_ns = self._attempt_began_ns(fields["keyspace"])
            if event == "move begins anew":
                self._restarted_ns[fields.get("keyspace", "")] = now_ns
            self.note(symptom, f"the node logged '{event}' with {fields}", node, from_ns)
        elif event == "keyspace has a leader" and fields["leader"] == node:
            self._on_elected(node, fields["keyspace"])
        elif event == "raft.role" and fields["role"] == "CANDIDATE":  # It is logged before the term rises.
            self._candidacies.setdefault(fields["group"], {})[node] = fields["term"] + 1

    def _attempt_began_ns(self, keyspace: str) -> int:
        """Return when a migration began its current copy. A flush at any time since has spoiled it: a worker
        notices that only once its targets are ready, and the controller backs off between restarts.
        """
        now_ns = self._world.now_ns
        moves = (
            each for each in self.sources.timeline.during(now_ns, now_ns) if each.cause is Cause.MIGRATION
        )
        began_ns = min((each.from_ns for each in moves), default=now_ns)
        return max(began_ns, self._restarted_ns.get(keyspace, 0))

    def _on_further_event(self, node: int, event: str, /, **fields: Any) -> None:
        """Handle an event of another cluster, whose causes are not recorded."""
        if EVENTS.get(event) is NEVER:
            self._on_log_event(node, event, **fields)

    def _on_elected(self, node: int, name: str) -> None:
        host, now_ns = self._cluster.processes[node].host, self._world.now_ns
        # A migration may give a new group the name of an old one.
        groups = [each for each in host.router.log_replicas() if each.name == name] if host else []
        for group in groups[-1:]:
            if former := self._leaders.get(group.number):
                symptom = ELECTION if isinstance(group.core, RaftCore) else NEW_VIEW
                text = f"the node replaced node {former} as the leader of {name}"
                self.note(symptom, text, node, now_ns, self._rivals.get(group.number, ()))
                self._led_until_ns[former] = now_ns
            self._leaders[group.number] = node
            if isinstance(group.core, RaftCore):
                terms = self._candidacies.pop(name, {})
                self._rivals[group.number] = [each for each in terms if terms[each] > group.core.term]


def _shown(request: Request | None) -> str:
    return b" ".join(request.words[:6])[:80].decode(errors="replace") if request else "a request"
