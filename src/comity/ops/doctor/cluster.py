"""What `comity doctor` says about a live cluster: its verdict, and how this machine gets along with it."""

from collections.abc import Iterator, Sequence

from comity.node.runtime.alert_rules import RULES
from comity.node.status.problems import AVAILABILITY_TOPICS, find_problems
from comity.node.status.survey import Report, Survey
from comity.node.status.verdict import judge
from comity.observe.messages import shown_subject
from comity.observe.status import decode_status
from comity.ops import admin_http
from comity.ops.backup_place import find_weakness
from comity.ops.doctor.encryption import check_master_keys
from comity.ops.doctor.findings import FINE, PROBLEM, WARNING, Finding
from comity.ops.doctor.python import check_python_of_nodes
from comity.ops.login import current
from comity.ops.node_status import NodeStatus
from comity.ops.scrub import ClusterIntegrity, describe_repair
from comity.version import __version__

MAX_LOCAL_CLOCK_OFFSET_MS = 5_000
"""`comity doctor` warns if every node's clock differs from this machine's by more than this."""
_AREA_TOPICS = {
    "availability": "keyspaces",
    "backup": "backup",
    "certificates": "tls",
    "versions": "versions",
    "etcd fronts": "etcd",
}


def check_verdict(reports: Sequence[Report]) -> Iterator[Finding]:
    """Report the cluster's problems, and the areas that have none.

    What is unknown is a warning, unless a node has refused the query.
    """
    verdict = judge(reports)
    topics = {each.topic for each in verdict.problems}
    if topics.isdisjoint(AVAILABILITY_TOPICS):
        yield Finding(
            FINE, "nodes", f"all members are healthy: {', '.join(str(each.node) for each in reports)}"
        )
        yield Finding(FINE, "ports", "all nodes can reach each other")
    for area, text in verdict.areas.items():
        if _AREA_TOPICS[area] not in topics:
            yield Finding(WARNING if area in verdict.unknown_areas else FINE, _AREA_TOPICS[area], text)
    for each in verdict.problems:
        fails = each.level == PROBLEM or each.name == "query-refused"
        yield Finding(PROBLEM if fails else WARNING, each.topic, each.text, each.remedy)
    ends_ms = [end for each in reports for end in each.clock_ms or ()]
    if ends_ms and "clocks" not in topics:
        yield Finding(FINE, "clocks", f"node clocks agree within {max(ends_ms) - min(ends_ms):.0f} ms")
    statuses = {each.node: decode_status(each.status) for each in reports if each.status}
    yield from check_master_keys(statuses)
    yield from check_python_of_nodes(statuses)


def check_alerts(reports: Sequence[Report]) -> Iterator[Finding]:
    """Report the alerts that are still active although the verdict no longer finds their cause."""
    survey = Survey(reports)
    alerts = survey.newest_view.alerts
    if survey.views and not (alerts or survey.quorum_loss):
        yield Finding(FINE, "alerts", "none")
    current = {each.name for each in find_problems(survey)}
    warnings = {rule.name for rule in RULES if rule.is_warning}
    for alert in alerts:
        is_harmless = alert.rule in warnings or (alert.node is not None and alert.node not in survey.reports)
        if alert.rule not in current:
            subject = shown_subject(alert.subject)
            text = f"{alert.rule}, {subject}: still active, though its cause is no longer seen"
            remedy = "an alert resolves 30 s after its cause has ended; then run `comity doctor` again"
            yield Finding(WARNING if is_harmless else PROBLEM, "alerts", text, remedy)


def check_backup_place(reports: Sequence[Report]) -> Iterator[Finding]:
    """Warn of a backup that would be lost together with a node."""
    if weakness := find_weakness(reports):
        yield Finding(WARNING, "backup", *weakness)


def check_scrub(seen: Sequence[NodeStatus]) -> Iterator[Finding]:
    """Report the age of the scrub, and the last repair of each node. The verdict has what is wrong."""
    now = ClusterIntegrity.of(seen)
    if now.nodes and not now.is_overdue:
        yield Finding(FINE, "scrub", now.headline())
    for node, report in now.nodes.items():
        if report.repairs:
            yield Finding(FINE, "scrub", describe_repair(node, report))


def check_this_machine(seen: Sequence[NodeStatus], reports: Sequence[Report]) -> Iterator[Finding]:
    """Check that this machine reaches the admin ports, and shares the nodes' version and time."""
    for each in seen:
        if each.status is None:
            continue
        if each.admin and current().is_certificate_only:
            continue  # An admin port would need a token, and issuing one can change the catalogue.
        if not each.admin or decode_status(admin_http.ask(each.admin, "/status") or {}).node != each.node:
            text = f"the admin port of node {each.node} cannot be queried from this machine"
            remedy = (
                "open that port, or set a reachable --admin address; `comity member` and `comity rebuild` "
                "need the leader's admin port"
            )
            yield Finding(WARNING, "ports", text, remedy)
    if __version__ not in {each.status.version for each in seen if each.status is not None}:
        text = f"this command has version {__version__}, which no node runs"
        yield Finding(
            WARNING, "versions", text, "unless you are about to upgrade, install the nodes' version"
        )
    offsets_ms = [max(each.clock_ms[0], -each.clock_ms[1]) for each in reports if each.clock_ms]
    if (off_ms := min(offsets_ms, default=0)) > MAX_LOCAL_CLOCK_OFFSET_MS:
        text = f"every node's clock differs from this machine's by {off_ms / 1000:,.0f} s or more"
        yield Finding(WARNING, "clocks", text, "correct the wrong clocks, then run `comity doctor` again")
