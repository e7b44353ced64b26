"""Combines what some nodes say about their cluster into one view, which needs no majority.

`comity status` and `comity doctor` ask every member. The dashboard has only the node that serves it, and what
that node has heard from the others.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import msgspec

from comity.keyspaces.shut_out import is_shut_out, names_lost_state, reported_quorum_loss
from comity.node.runtime.alert_rules import AlertInput
from comity.node.runtime.messages.core import NodeSample, sample_in
from comity.observe.absence import AWAY, LOST_DATA, UNLINKED, WITHOUT_DATA, Absence
from comity.observe.cluster_view import ClusterView, decode_cluster
from comity.observe.status import Status, decode_status

Json = dict[str, Any]

NO_ADDRESS = "the cluster has no Redis address for it"
"""The `Report.error` of a member that cannot be asked."""
MAX_STATUS_AGE_MS = 15_000
"""A status that one node has from another is ignored once it is this old."""
JUST_NOW_MS = 2_000
_STALLED = Absence(AWAY, "unreachable: it answers neither this machine nor its peers, so it may be frozen")
_NO_FIGURES = msgspec.convert(
    {
        **dict.fromkeys(("node", "incarnation", "at_ms", "uptime_s", "clients", "resent", "spent_ns"), 0),
        **dict.fromkeys(("memory_bytes", "disk_bytes", "disk_free_bytes", "certificate_ends_s"), 0),
        **dict.fromkeys(("linked", "sync", "groups", "slow", "events"), ()),
        "errors": {},
        "latency": {},
        "version": "",
        "ready": False,
        "health": "",
    },
    NodeSample,
)
"""A sample with values for which no rule fires."""


class Report(NamedTuple):
    """The result of asking one member."""

    node: int
    status: Json | None = None
    """Its reply to COMITY.STATUS."""
    cluster: Json | None = None
    """Its reply to COMITY.CLUSTER, which needs a further permission."""
    error: str = ""
    """Why a reply is missing, or "" if the node was not asked."""
    clock_ms: tuple[float, float] | None = None
    """The least and the most by which its clock can be ahead of the asker's."""


def name_nodes(nodes: Iterable[int]) -> str:
    """Return a phrase such as "node 1" or "nodes 1, 2"."""
    numbers = [str(node) for node in sorted(nodes)]
    return f"node{'s' if len(numbers) > 1 else ''} {', '.join(numbers)}"


class Survey:
    """The state of each member, from one `Report` for each."""

    def __init__(self, reports: Sequence[Report]) -> None:
        self.reports = {each.node: each for each in reports}
        answers = {each.node: decode_status(each.status) for each in reports if each.status is not None}
        self._all_views = {each.node: decode_cluster(each.cluster) for each in reports if each.cluster}
        is_blind = all(is_shut_out(status.health, node) for node, status in answers.items())
        self.outsiders = set(answers) if is_blind else set()
        """The nodes that have answered, if the members refuse all of them. They cannot see the cluster."""
        self.without_data = self._find_nodes_without_data(answers)
        self.answers = {node: status for node, status in answers.items() if node not in self.without_data}
        """The replies to COMITY.STATUS, without those of nodes that know nothing about the cluster."""
        self.views = {node: view for node, view in self._all_views.items() if node in self.answers}
        """The replies of these nodes to COMITY.CLUSTER."""
        self.newest_view = max(self.views.values(), key=lambda view: view.version, default=ClusterView())
        self.non_members = self._find_non_members()
        """The nodes that have answered, but that no ready node lists as a member."""
        self.absences = dict.fromkeys(self.without_data, WITHOUT_DATA) | self._find_broken_links()
        for node in self.reports.keys() - answers.keys() - self.absences.keys():
            if absence := self._absence_of(node):
                self.absences[node] = absence
        self.measured = self._find_statuses()
        """The full status of each member for which there is a current one."""
        self.statuses = {node: _brief_status(status) for node, status in self.answers.items()} | self.measured
        self.unchecked = sorted(self.reports.keys() - self.statuses.keys() - self.absences.keys())
        """The members that are connected to another, but of which there is no status."""

    def _absences_seen(self, node: int) -> list[Absence]:
        return [each for view in self._all_views.values() if (each := view.absence_of(node))]

    def _find_nodes_without_data(self, answers: Mapping[int, Status]) -> set[int]:
        return {
            node
            for node in self.reports
            if not answers.get(node, Status()).ready
            if names_lost_state(answers.get(node, Status()).health, node)
            or any(each.cause == LOST_DATA for each in self._absences_seen(node))
        }

    def _find_non_members(self) -> set[int]:
        ready = {node: each for node, each in self.answers.items() if each.ready}
        listed = {node for each in ready.values() for node in each.addresses}
        return self.answers.keys() - ready.keys() - listed if listed else self.outsiders - self.without_data

    def _is_in_touch(self, node: int) -> bool:
        """Return whether some node is connected to a member, and none of those finds it silent."""
        linked = [each for each, status in self.answers.items() if status.links.get(node)]
        silent = [each for each in linked if self.views.get(each, ClusterView()).absence_of(node)]
        return bool(linked) and not silent

    def _has_just_answered_a_peer(self, node: int) -> bool:
        rows = (row for view in self.views.values() for row in view.nodes if row.node == node)
        return any(row.age_ms is not None and row.age_ms < JUST_NOW_MS for row in rows)

    def _refuses_an_outsider(self, node: int) -> bool:
        """Return whether a member must be running, because a node that has answered still hears from it."""
        views = [view for each, view in self._all_views.items() if each in self.outsiders]
        return any(not view.absence_of(node) for view in views)

    def _absence_of(self, node: int) -> Absence | None:
        """Return why a member that has not answered is absent, or None if another is in touch with it."""
        error = self.reports[node].error
        if self._is_in_touch(node):
            return _STALLED if error and self.views and not self._has_just_answered_a_peer(node) else None
        if not (self.answers.keys() - self.outsiders or error) or self._refuses_an_outsider(node):
            return None
        seen = sorted(self._absences_seen(node), key=lambda each: each.cause != UNLINKED)
        found = seen[0] if seen else Absence()
        # An error such as an expired certificate is the cause that the peers cannot name.
        return Absence(found.cause, f"{found.text}; from this machine: {error}") if error else found

    def _is_silent_only_to(self, source: int, target: int) -> bool:
        """Return whether a node has answered the asker, but not a peer. Dropped packets close no link."""
        if target not in self.answers or source not in self.views:
            return False
        return self.views[source].absence_of(target) is not None

    def _find_broken_links(self) -> dict[int, Absence]:
        """Describe the missing links between running nodes, each under the node that lacks the most."""
        running = {
            node
            for node in self.reports.keys() - self.without_data - self.non_members
            if node in self.answers or self._is_in_touch(node)
        }
        broken = {
            (source, target)
            for source, status in self.answers.items()
            for target in running
            if source in running
            if status.links.get(target) is False or self._is_silent_only_to(source, target)
        }
        found = {}
        while broken:
            ends = Counter(node for link in broken for node in link)
            node = max(
                sorted(ends),
                key=lambda each: (ends[each], each in self.gateways, sum(to == each for _, to in broken)),
            )
            phrases = []
            if sources := [source for source, target in broken if target == node]:
                known = self.answers[min(sources)].addresses
                address = known[node].peer if node in known else "it"
                phrases.append(f"{name_nodes(sources)} cannot connect to {address}")
            if targets := [target for source, target in broken if source == node]:
                phrases.append(f"it cannot connect to {name_nodes(targets)}")
            found[node] = Absence(UNLINKED, f"is running, but {', and '.join(phrases)}")
            broken = {link for link in broken if node not in link}
        return found

    def _find_statuses(self) -> dict[int, NodeSample]:
        rows = [
            (row.node == observer, -row.age_ms, row.node, row.sight)
            for observer, view in self.views.items()
            for row in view.nodes
            if row.sight is not None and row.age_ms is not None and row.node in self.reports
            if row.node in self.answers or row.node not in self.absences
            if row.node == observer or (row.age_ms < MAX_STATUS_AGE_MS and self._is_in_touch(row.node))
        ]
        newest = {node: sight for _, _, node, sight in sorted(rows, key=lambda each: each[:2])}
        return {node: sample_in(sight) for node, sight in newest.items()}

    @property
    def quorum_loss(self) -> str:
        """A node's report that it reaches no majority, or "" if a node that has answered reaches one."""
        return reported_quorum_loss(self.answers.values())

    @property
    def voters(self) -> set[int]:
        """The voters of the metadata group, or all members if no node says which they are."""
        return set(self.newest_answer.metadata.membership.voters or self.reports)

    @property
    def gateways(self) -> set[int]:
        """The members that are recorded as gateways."""
        return set(self.newest_answer.gateways)

    @property
    def learners_without_role(self) -> set[int]:
        """The members that neither vote nor are recorded as gateways."""
        return self.reports.keys() - self.voters - self.gateways

    @property
    def newest_answer(self) -> Status:
        """The reply to COMITY.STATUS of the node with the newest catalogue."""
        return max(self.answers.values(), key=lambda each: each.known_catalogue.version, default=Status())

    @cached_property
    def alert_input(self) -> AlertInput:
        """The input for the rules that do not need the metadata leader."""
        view, answers = self.newest_view, self.answers.values()
        times_ms = sorted(each.at_ms for each in self.views.values())
        formats = {int(node): newest for node, newest in view.newest_formats.items()}
        in_use = max((each.format for each in answers), default=0)
        return AlertInput(
            members=sorted(self.reports.keys() - self.unchecked),
            statuses=self.statuses,
            previous={},
            elapsed_s={},
            wall_s=times_ms[len(times_ms) // 2] / 1000 if times_ms else 0,
            ahead_ms={},
            names={
                shard.number: each.name + (f":{shard.number}" if each.shards[1:] else "")
                for each in view.keyspaces
                for shard in each.shards
            },
            commands_waiting=0,
            ineffective_settings=view.ineffective_settings,
            disk_stalls={n: text for each in answers for n, text in each.disk_stalls.items()},
            standby_lag_ms=min((each.standby_lag_ms or 0 for each in answers), default=0),
            is_open=any(each.open_access for each in answers),
            outdated_users=self.newest_answer.outdated_users,
            voters=self.voters,
            gateways=self.gateways,
            absences=dict(sorted(self.absences.items())),
            cluster_format=0 if self.unchecked else in_use,
            newest_formats=formats | {node: each.newest_format for node, each in self.answers.items()},
        )


def _brief_status(status: Status) -> NodeSample:
    """Return the part of a node's full status that COMITY.STATUS has too."""
    return msgspec.structs.replace(
        _NO_FIGURES,
        node=status.node,
        version=status.version,
        ready=status.ready,
        health=status.health,
        integrity=status.integrity,
        failing_tasks=status.failing_tasks,
    )
