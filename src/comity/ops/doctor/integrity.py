"""The check of `comity doctor` that reports on scrubbing and repair."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from comity.observe import integrity as kinds
from comity.ops.doctor.findings import FINE, PROBLEM, WARNING, Finding, check_result
from comity.ops.node_status import NodeStatus
from comity.ops.scrub import REMEDY, ClusterIntegrity, describe, describe_repair

_ADVICE = {
    kinds.REPAIRING: (WARNING, "wait for the repair; `comity logs` shows its progress"),
    kinds.INCOMPLETE: (WARNING, "start the nodes that are down, and run `comity scrub`"),
}


def check_integrity(seen: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Report the age of the scrub, what it has found, and the last repair of each node."""
    now = ClusterIntegrity.of(seen)
    if not now.nodes:
        return
    yield check_result(now.is_overdue, WARNING, "scrub", now.headline(), "run `comity scrub`")
    for finding in now.findings:
        level, remedy = _ADVICE.get(finding.kind, (PROBLEM, REMEDY))
        yield Finding(level, "scrub", describe(finding), remedy)
    for node, report in now.nodes.items():
        if report.repairs:
            yield Finding(FINE, "scrub", describe_repair(node, report))
