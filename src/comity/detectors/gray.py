"""Detects gray failures: nodes that pass liveness checks but perform badly.

Their mark is differential observability: some observers see a failure that the failure detector does not
(Huang et al. 2017, "Gray failure: the Achilles' heel of cloud-scale systems"). So this module compares
reports from all nodes, each with its fsync latency and the time since its last contact with each peer.

- A disk is slow if its latency is far above the median of the others. If all are slow, the cause is load.
- A link is one-way if A receives from B but B does not receive from A. Neither end can detect this alone.

A symptom must persist before it counts, and be absent for longer before it clears (hysteresis). At most a
minority of the reporting nodes is avoided, so that a majority always remains. A completely silent node has no
fresh report, and is left to the other detectors.
"""

import enum
from collections.abc import Iterable, Mapping

import msgspec

from comity.detectors.options import GrayOptions
from comity.replica import NodeId


class Reason(enum.StrEnum):
    """The kind of gray failure for which a node or link is avoided."""

    SLOW_DISK = "slow-disk"
    DEAF = "deaf"
    """The node receives nothing from at least two, and at least half, of its reporting peers, although they
    receive its messages.
    """
    MUTE = "mute"
    """The node's messages do not reach at least two, and at least half, of its reporting peers, although it
    receives theirs.
    """
    ONE_WAY = "one-way-link"
    """Messages from `node` do not reach `peer`, and neither node is at fault as a whole."""


class Report(msgspec.Struct, frozen=True, array_like=True):
    """A node's report on its disk and its links.

    `fsync_ns` is a high percentile of its recent fsync latency, or 0 without samples. `heard` has the
    nanoseconds since its last contact with each peer.
    """

    node: NodeId
    fsync_ns: int
    heard: Mapping[NodeId, int]


class Finding(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A detected gray failure of `node`, or of its link to `peer`, first seen at `since_ns`. `peer` is 0 if
    the whole node is at fault.
    """

    node: NodeId
    reason: Reason
    peer: NodeId
    since_ns: int
    detail: str

    @property
    def blames_node(self) -> bool:
        """Whether the whole node should be avoided, rather than one link."""
        return self.reason is not Reason.ONE_WAY


_Key = tuple[NodeId, Reason, NodeId]
"""Identifies a symptom: node, reason, and the peer at the other end of the link (0 for a whole node)."""


class _Symptom:
    """A sign of a gray failure, such as a slow disk, observed from `since_ns` until `seen_ns`. It is
    `confirmed` once it has persisted long enough.
    """

    __slots__ = ("confirmed", "detail", "seen_ns", "since_ns", "weight")

    def __init__(self, now_ns: int) -> None:
        self.since_ns = now_ns
        self.seen_ns = now_ns
        self.confirmed = False
        self.detail = ""
        self.weight = 0
        """The severity. If too many nodes have symptoms, those with the highest weights are blamed."""


class GrayFailures:
    """Derives gray failures from the nodes' reports.

    Pass in each report as it arrives. Call `findings` or `nodes_to_avoid` about once a second, because
    symptoms are evaluated only then.
    """

    def __init__(self, options: GrayOptions | None = None) -> None:
        self.options = options or GrayOptions()
        self.dropped = 0
        """The number of reports that were invalid or exceeded `max_members`."""
        self._reports: dict[NodeId, tuple[int, Report]] = {}
        """Each node's latest report, with its arrival time."""
        self._symptoms: dict[_Key, _Symptom] = {}

    def report(self, now_ns: int, report: Report) -> None:
        """Replace a node's previous report. Count and drop an invalid report, and a new node's report once
        `max_members` nodes have reported.
        """
        known = report.node in self._reports
        full = len(self._reports) >= self.options.max_members and not known
        ages = report.heard.values()
        if report.node < 1 or report.fsync_ns < 0 or len(ages) > self.options.max_members or full:
            self.dropped += 1
            return
        if any(age_ns < 0 for age_ns in ages):
            self.dropped += 1
            return
        self._reports[report.node] = (now_ns, report)

    def forget(self, node: NodeId) -> None:
        """Discard the report and symptoms of a node that has left the cluster."""
        self._reports.pop(node, None)
        for key in list(self._symptoms):
            if node in (key[0], key[2]):
                del self._symptoms[key]

    def findings(self, now_ns: int) -> tuple[Finding, ...]:
        """Return the confirmed gray failures, sorted by node. Failures of a whole node are reported only for
        the worst-affected nodes, and for no more than a minority of the reporting nodes.
        """
        self._update_symptoms(now_ns)
        counting = [(key, symptom) for key, symptom in self._symptoms.items() if symptom.confirmed]
        worst: dict[NodeId, int] = {}
        for (node, reason, _), symptom in counting:
            if reason is not Reason.ONE_WAY:
                worst[node] = max(worst.get(node, 0), symptom.weight)
        minority = max(0, (len(self._reports) - 1) // 2)
        blamed = sorted(worst, key=lambda node: (-worst[node], node))[:minority]
        return tuple(
            sorted(
                Finding(node, reason, peer, symptom.since_ns, symptom.detail)
                for (node, reason, peer), symptom in counting
                if reason is Reason.ONE_WAY or node in blamed
            )
        )

    def nodes_to_avoid(self, now_ns: int) -> tuple[NodeId, ...]:
        """Return the nodes that should be avoided, sorted."""
        return tuple(sorted({finding.node for finding in self.findings(now_ns) if finding.blames_node}))

    # -- the rules

    def _update_symptoms(self, now_ns: int) -> None:
        fresh = {
            node: report
            for node, (at_ns, report) in sorted(self._reports.items())
            if now_ns - at_ns <= self.options.stale_ns
        }
        seen: dict[_Key, tuple[int, str]] = {}
        self._slow_disks(fresh, seen)
        self._one_way_links(fresh, seen)
        for key, (weight, detail) in seen.items():
            symptom = self._symptoms.setdefault(key, _Symptom(now_ns))
            symptom.seen_ns, symptom.weight, symptom.detail = now_ns, weight, detail
            symptom.confirmed = symptom.confirmed or now_ns - symptom.since_ns >= self.options.enter_ns
        for key, symptom in list(self._symptoms.items()):
            gone_ns = now_ns - symptom.seen_ns
            # An unconfirmed symptom resets at any break, so only a continuous one is confirmed.
            if key not in seen and (not symptom.confirmed or gone_ns >= self.options.leave_ns):
                del self._symptoms[key]

    def _slow_disks(self, fresh: Mapping[NodeId, Report], seen: dict[_Key, tuple[int, str]]) -> None:
        """Add a symptom to `seen`, as (weight, description), for each disk that is much slower than the
        others.
        """
        latencies = sorted(report.fsync_ns for report in fresh.values() if report.fsync_ns > 0)
        for node, report in fresh.items():
            own_ns = report.fsync_ns
            if own_ns < self.options.floor_ns:
                continue
            median_ns = median_without(latencies, own_ns)
            key = (node, Reason.SLOW_DISK, 0)
            held = key in self._symptoms and self._symptoms[key].confirmed
            factor = self.options.well_factor if held else self.options.slow_factor
            if median_ns > 0 and own_ns >= factor * median_ns:
                detail = (
                    f"fsync takes {own_ns / 1e6:.1f} ms; the median of the other nodes is "
                    f"{median_ns / 1e6:.1f} ms"
                )
                seen[key] = (1000 * own_ns // median_ns, detail)

    def _one_way_links(self, fresh: Mapping[NodeId, Report], seen: dict[_Key, tuple[int, str]]) -> None:
        """Add a symptom to `seen` for each one-way link.

        If at least two, and at least half, of a node's links fail in the same direction, blame that node
        instead.
        """
        lost: list[tuple[NodeId, NodeId]] = [
            (source, target)
            for source in fresh
            for target in fresh
            if source != target and self._one_way(fresh[source], fresh[target])
        ]
        broken_outgoing: dict[NodeId, int] = {}
        broken_incoming: dict[NodeId, int] = {}
        for source, target in lost:
            broken_outgoing[source] = broken_outgoing.get(source, 0) + 1
            broken_incoming[target] = broken_incoming.get(target, 0) + 1
        links = len(fresh) - 1
        mute = {node for node, count in broken_outgoing.items() if count >= 2 and 2 * count >= links}
        deaf = {node for node, count in broken_incoming.items() if count >= 2 and 2 * count >= links}
        for node in sorted(mute):
            detail = (
                f"its messages do not reach {broken_outgoing[node]} of {links} nodes, "
                "although it receives theirs"
            )
            seen[node, Reason.MUTE, 0] = (1000 * broken_outgoing[node], detail)
        for node in sorted(deaf):
            detail = (
                f"it receives no messages from {broken_incoming[node]} of {links} nodes, although they "
                "receive its own"
            )
            seen[node, Reason.DEAF, 0] = (1000 * broken_incoming[node], detail)
        for source, target in lost:
            if source not in mute and target not in deaf:
                detail = (
                    f"node {source} receives messages from node {target}, but node {target} receives "
                    f"none from node {source}"
                )
                seen[source, Reason.ONE_WAY, target] = (0, detail)

    def _one_way(self, source: Report, target: Report) -> bool:
        """Return True if `source` receives from `target` but its own messages do not arrive there."""
        source_silence_ns = source.heard.get(target.node)
        if source_silence_ns is None or source_silence_ns > self.options.fresh_ns:
            return False
        target_silence_ns = target.heard.get(source.node)
        return target_silence_ns is None or target_silence_ns >= self.options.silent_ns


def median_without(ordered: Iterable[int], one: int) -> int:
    """Return the median of sorted values after removing one occurrence of `one`.

    Return 0 if fewer than two remain, because comparing just two disks cannot show which is abnormal.
    """
    rest = list(ordered)
    if one in rest:
        rest.remove(one)
    if len(rest) < 2:
        return 0
    middle = len(rest) // 2
    return rest[middle] if len(rest) % 2 else (rest[middle - 1] + rest[middle]) // 2
