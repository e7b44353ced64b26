"""One comparison of a group's replicas, as the leader that starts it sees it.

The leader invites the replicas, proposes a marker entry once they are ready, and collects their digests. It
need not stay leader: replicas that have applied the same marker have applied the same log before it.
"""

from collections.abc import Mapping

from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.messages.scrub import DigestQuery, DigestReport, Outcome, Verdict
from comity.node.scrub.digests import SILENCE_NS
from comity.replica import Members
from comity.store.payloads.batches import encode_marker
from comity.units import SECOND_NS

INVITATION_NS = SECOND_NS
"""How long the marker waits for the last replicas to be ready."""
MARKER_NS = 3 * SECOND_NS
"""The time within which the leader must have applied the marker."""


def judge(
    members: Members, digests: Mapping[int, bytes], marker: int, index: int, at_ms: int
) -> Verdict | None:
    """Return the verdict on the digests by node, or None if they are equal but too few to tell anything."""
    nodes_by_digest: dict[bytes, list[int]] = {}
    for node in sorted(digests):
        nodes_by_digest.setdefault(digests[node], []).append(node)
    agreeing = max(
        nodes_by_digest.values(),
        key=lambda nodes: (members.quorum(set(nodes)), sum(map(members.votes, nodes))),
        default=[],
    )
    differing = tuple(sorted(digests.keys() - agreeing))
    missing = tuple(node for node in members.everyone() if members.votes(node) and node not in digests)
    has_majority = members.quorum(set(agreeing))
    outcome: Outcome
    if differing:
        outcome = "diverged" if has_majority else "no-majority"
    elif has_majority:
        outcome = "incomplete" if missing else "agreed"
    else:
        return None
    return Verdict(marker, index, at_ms, outcome, tuple(agreeing), differing, missing)


class Comparison:
    """The state of a comparison that this node coordinates."""

    def __init__(self, replica: LogReplicaBase, needs_all_voters: bool) -> None:
        self.replica, self._context = replica, replica.context
        self.members = replica.core.members
        self._needs_all_voters = needs_all_voters
        self._marker = 1 + int.from_bytes(self._context.random_bytes(7), "big")
        self.began_ns = self._context.now_ns
        self._proposed_ns: int | None = None
        self._reports: dict[int, tuple[DigestReport, int]] = {}
        """The last report of each node, and when it arrived."""

    @property
    def _index(self) -> int:
        own = self._reports.get(self._context.node)
        return 0 if own is None else own[0].index

    def query(self, has_clients: bool) -> DigestQuery:
        """Return the message to send to the replicas now and then."""
        return DigestQuery(self._marker, self._index, has_clients)

    def on_report(self, peer: int, report: DigestReport) -> None:
        """Record how far a replica is."""
        known = self._reports.get(peer)
        if report.marker == self._marker and (known is None or known[0].stage != "done"):
            self._reports[peer] = report, self._context.now_ns

    def advance(self, is_flushing: bool) -> bool:
        """Propose the marker when it is time, and return whether the comparison is over."""
        now_ns = self._context.now_ns
        if self._proposed_ns is None:
            return self._invite(is_flushing)
        if not self._index:
            return now_ns - self._proposed_ns > MARKER_NS
        return not any(
            now_ns - (at_ns if report.stage == "reading" else self._proposed_ns) < SILENCE_NS
            for report, at_ns in self._reports.values()
            if report.stage in ("ready", "reading")
        )

    def _invite(self, is_flushing: bool) -> bool:
        context, members, ready = self._context, self.members, set(self._reports)
        reachable = context.connected_peers.intersection(members.everyone())
        # During a flush, the marker would make this node's clients wait.
        if (is_flushing or not reachable <= ready) and context.now_ns - self.began_ns < INVITATION_NS:
            return False
        is_enough = ready.issuperset(members.voters) if self._needs_all_voters else members.quorum(ready)
        is_paused = context.clock_unchecked or context.groups_at_barrier is not None
        if is_paused or not (is_enough and self.replica.is_leader):
            return True
        self._proposed_ns = context.now_ns
        entry = encode_marker(context.wall_ms, self._marker, context.format)
        self.replica.core.propose(context.now_ns, context.next_request_id(), entry)
        context.wake(self.replica.key)
        return False

    def verdict(self) -> Verdict | None:
        """Return the result of a comparison that is over, or None if it has none."""
        digests = {
            node: report.digest
            for node, (report, _) in self._reports.items()
            if report.stage == "done" and report.index == self._index
        }
        return judge(self.members, digests, self._marker, self._index, self._context.wall_ms)
