"""The one list of a cluster's problems, for `comity status`, `comity doctor` and the dashboard.

Most come from the alert rules, which are evaluated here at once and without a majority. The rest are
conditions for which no alert can be stored, or none is wanted.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from statistics import median_low
from typing import NamedTuple

from comity.formats.etcd_stores import is_long
from comity.formats.handshake import find_key_conflicts
from comity.formats.keyspace_names import keyspace_of_group, label_of
from comity.keyspaces.progress import cancellation_text, dismissal_command
from comity.node.runtime import container_advice
from comity.node.runtime.alert_rules import (
    KEYSPACE_UNAVAILABLE,
    RULES,
    etcd_fronts_in,
    etcd_stores,
    remedy_for,
)
from comity.node.status import quorum, two_clusters
from comity.node.status.survey import NO_ADDRESS, Survey, name_nodes
from comity.observe import integrity
from comity.observe.absence import UNLINKED
from comity.observe.availability import describe_faults, describe_refusals, list_keyspaces
from comity.observe.group_status import GroupStatus
from comity.observe.messages import shown_subject
from comity.observe.refusals import REFUSAL_REMEDIES
from comity.observe.status import Status, UpgradeStatus, upgrade_of
from comity.units import DAY_S

PROBLEM, WARNING, UNKNOWN = "problem", "warning", "unknown"
LEVELS = (PROBLEM, WARNING, UNKNOWN)
AVAILABILITY_TOPICS = ("quorum", "nodes", "ports", "disk", "keyspaces")
_UNSILENCEABLE_TOPICS = (*AVAILABILITY_TOPICS, "clocks", "scrub")
_TWO_CLUSTERS = "two-clusters"
_CAUSES = (
    *(_TWO_CLUSTERS, "majority-lost", "quorum-lost", "not-a-member"),
    *("node-lost-data", "node-unlinked", "disk-stalled", "node-away"),
)
_CONSEQUENCES = ("keyspace-unserved", KEYSPACE_UNAVAILABLE.name, "node-not-ready")
"""Beside one of `_CAUSES`, these have no next step of their own."""
_ORDER = {
    name: place for place, name in enumerate(("clock-wrong", *_CAUSES, "backend-failing", *_CONSEQUENCES))
}
_SERVER_ABSENCES = ("node-away", "node-lost-data")
"""Their remedies rebuild or replace a voter."""
MAX_CLOCK_SKEW_MS = 500
"""The measured skew between two clocks above which there is a warning. The alert measures less exactly."""
WRONG_CLOCK_S = 60
"""From this error on, a node's clock is the first suspect for its missing connections."""


class Problem(NamedTuple):
    """Something that is wrong, or that could not be checked."""

    level: str
    """One of `LEVELS`."""
    name: str
    """The kind of problem. If it has an alert, that alert's name."""
    topic: str
    subject: str
    """Such as `node 2`, `keyspace orders` or `cluster`."""
    text: str
    """A line that begins with the subject, and gives the cause."""
    remedy: str = ""


def find_problems(survey: Survey) -> list[Problem]:
    """Return the problems, the most serious first, and causes before their consequences."""
    found = [
        *_quorum(survey),
        *_wrong_clocks(survey),
        *_non_members(survey),
        *_accepted_copies(survey),
        *_rule_findings(survey),
        *_outdated_charters(survey),
        *_backend_faults(survey),
        *_keyspace_faults(survey),
        *_large_collections(survey),
        *_stores_without_fronts(survey),
        *_long_revisions(survey),
        *_unfinished_work(survey),
        *_scrub_findings(survey),
        *_protection(survey),
        *_backup_choices(survey),
        *clock_skew({node: each.clock_ms for node, each in survey.reports.items() if each.clock_ms}),
        *_unknowns(survey),
    ]
    names = {each.name for each in found}
    # Without a majority, no node can be rebuilt or replaced.
    has_no_majority = not names.isdisjoint({"majority-lost", "quorum-lost"})
    overruled = {*_CONSEQUENCES, *(_SERVER_ABSENCES if has_no_majority else ())}
    if conflict := two_clusters.describe_two_clusters(survey):
        found = [each for each in found if not find_key_conflicts(each.text)]
        found.append(_problem(PROBLEM, _TWO_CLUSTERS, "quorum", "cluster", conflict, two_clusters.REMEDY))
        names.add(_TWO_CLUSTERS)
        overruled |= {*_CAUSES} - {_TWO_CLUSTERS}
    if not names.isdisjoint(_CAUSES):
        found = [each._replace(remedy="") if each.name in overruled else each for each in found]
    found += _refusals(survey)  # Their remedies hold beside any other cause.
    return sorted(
        dict.fromkeys(found), key=lambda each: (LEVELS.index(each.level), _ORDER.get(each.name, len(_ORDER)))
    )


def _problem(level: str, name: str, topic: str, subject: str, text: str, remedy: str = "") -> Problem:
    line = text if subject == "cluster" else f"{subject}: {text}"
    return Problem(level, name, topic, subject, line, remedy)


def has_lost_majority(survey: Survey) -> bool:
    """Return whether at least half of the voters have come back without their data."""
    return 2 * len(survey.voters - survey.without_data) <= len(survey.voters)


def _quorum(survey: Survey) -> Iterator[Problem]:
    if has_lost_majority(survey):
        text = f"the majority is lost: {name_nodes(survey.voters & survey.without_data)} lost their data"
        how = (
            f"as in {container_advice.MANUAL}"
            if survey.newest_view.in_container
            else "with `comity deploy restore`"
        )
        remedy = (
            "If their volumes are only not mounted, mount them and restart the nodes. Otherwise restore the "
            f"backup {how}, or run `comity recover`; first read {quorum.RUNBOOK}."
        )
        yield _problem(PROBLEM, "majority-lost", "quorum", "cluster", text, remedy)
    elif survey.quorum_loss:
        unlinked = {node for node, each in survey.absences.items() if each.cause == UNLINKED}
        running = {*survey.answers, *unlinked, *survey.unchecked}
        remedy = quorum.REMEDY
        if 2 * len(running & survey.voters) > len(survey.voters):
            remedy = "A majority is running, so repair the connections between the nodes."
        yield _problem(PROBLEM, "quorum-lost", "quorum", "cluster", survey.quorum_loss, remedy)


def _non_members(survey: Survey) -> Iterator[Problem]:
    remedy = (
        "If it was removed, stop it, and take its address out of --url and your clients. If it is new, run "
        "`comity member add`."
    )
    for node in sorted(survey.non_members):
        text = "is running, but is not a member of the cluster"
        yield _problem(PROBLEM, "not-a-member", "nodes", f"node {node}", text, remedy)


def _accepted_copies(survey: Survey) -> Iterator[Problem]:
    if nodes := {node for status in survey.answers.values() for node in status.accepted_copies}:
        text = (
            "came back with old data, which was accepted because no majority was left otherwise; "
            "acknowledged writes may be lost"
        )
        remedy = "Check the latest writes, and run `comity scrub`."
        yield _problem(WARNING, "old-copies-accepted", "nodes", name_nodes(nodes), text, remedy)


def _rule_findings(survey: Survey) -> Iterator[Problem]:
    """Evaluate the alert rules, and add the active alerts of those that cannot be evaluated here."""
    rules, cluster, view = {rule.name: rule for rule in RULES}, survey.alert_input, survey.newest_view
    found = {
        (rule.name, subject): text
        for rule in RULES
        if not rule.needs_leader
        # A replica of which nothing is known may be serving.
        if rule.name != "keyspace-unserved" or _are_all_replicas_known(survey)
        for subject, text in rule.find(cluster).items()
    }
    active = {alert.name for alert in view.alerts}
    for alert in view.alerts:
        if alert.rule not in rules or rules[alert.rule].needs_leader:
            found[alert.rule, alert.subject] = alert.text
    numbers = survey.newest_answer.databases
    learners = {f"node {node}": node for node in survey.learners_without_role}
    for (name, subject), text in found.items():
        rule = rules.get(name)
        topic, is_warning = (rule.topic, rule.is_warning) if rule else ("alerts", False)
        is_silenced = name in view.silences and topic not in _UNSILENCEABLE_TOPICS
        is_pending = rule is not None and rule.warns_first and f"{name} {subject}" not in active
        level = WARNING if is_warning or is_silenced or is_pending else PROBLEM
        remedy = remedy_for(name, subject, view.remedies, view.in_container)
        notes = " (silenced)" if is_silenced else ""
        if name == "upgrade-unfinalized" and (upgrade := upgrade_of(survey.answers.values())):
            notes, remedy = f"; {upgrade.describe()}{notes}", _remedy_for_upgrade(upgrade)
            level = PROBLEM if upgrade.is_overdue and not is_silenced else level
        if name in _SERVER_ABSENCES and subject in learners:
            remedy = container_advice.LEARNER if view.in_container else _remedy_for_learner(learners[subject])
        shown = shown_subject(with_database_number(subject, numbers))
        yield _problem(level, name, topic, shown, text + notes, remedy)


def _remedy_for_upgrade(upgrade: UpgradeStatus) -> str:
    if upgrade.is_held:
        return "Fixes and features that need the new format are off until then."
    if upgrade.is_manual:
        return "Once no process of an earlier release is left, run `comity upgrade finalize`."
    if upgrade.waits_for:
        return "If that no longer exists and you need no rollback, run `comity upgrade finalize`."
    return "To keep the rollback possible, run `comity upgrade hold`; to end it, `comity upgrade finalize`."


def _outdated_charters(survey: Survey) -> Iterator[Problem]:
    """Report the charters that a finalization has left behind."""
    status = survey.newest_answer
    in_use = status.format
    groups = [pair for each in survey.answers.values() for pair in each.groups.items()]
    for name, found in [(name, group.format) for name, group in groups if group.protocol == "byzantine"]:
        if found is not None and found < in_use and not status.can_finalize:
            text = f"its charter has format {found}, and lacks the fixes up to format {in_use}"
            remedy = f"Only the operator's key can raise it: run `comity charter upgrade {name}.charter`."
            yield _problem(WARNING, "charter-outdated", "versions", f"keyspace {name}", text, remedy)


def _remedy_for_learner(node: int) -> str:
    return (
        "It does not vote. If it is being added or rebuilt as a server, repeat that task. If it is a "
        "gateway, start it, or run `comity deploy add --gateway HOST` if its data is lost. Once any upgrade "
        f"is finalized, record its role with `comity deploy configure --on {node} gateway=true`. If it is "
        f"gone for good, run `comity deploy remove {node}`."
    )


def _are_all_replicas_known(survey: Survey) -> bool:
    """Return whether each member has either described its replicas, or is absent from the majority."""
    unlinked = {node for node, each in survey.absences.items() if each.cause == UNLINKED}
    return not survey.quorum_loss and survey.measured.keys() >= {
        *survey.answers,
        *survey.unchecked,
        *unlinked,
    }


def with_database_number(subject: str, numbers: Mapping[str, int]) -> str:
    """Add the database's number to a subject that ends with its keyspace, as in `:db1 (database 1)`."""
    keyspace = keyspace_of_group(subject.rpartition(" ")[2])
    label = label_of(keyspace, numbers[keyspace]) if keyspace in numbers else keyspace
    return subject if label == keyspace else f"{subject} ({label})"


def _failing_backends(status: Status) -> Iterator[tuple[str, GroupStatus]]:
    """Yield the keyspace and the status of each group whose external backend fails for a node."""
    for name, group in (status.groups | status.elsewhere).items():
        if group.trouble:
            yield keyspace_of_group(name), group


def _backend_faults(survey: Survey) -> Iterator[Problem]:
    """Report once for all nodes that an external backend fails, or fails only writes."""
    reasons: dict[tuple[str, bool], dict[int, str]] = defaultdict(dict)
    for node, status in survey.answers.items():
        for keyspace, group in _failing_backends(status):
            reasons[keyspace, bool(group.readable)][node] = group.trouble or ""
    numbers = survey.newest_answer.databases
    for (keyspace, serves_reads), by_node in reasons.items():
        if serves_reads:
            fault = "serves reads, but writes fail"
            step = "Give it more space if it is full, and check that the URL leads to a writable server."
        else:
            fault = "fails reads and writes"
            step = "Check that the backend runs, and that these nodes can reach it and log in."
        text = f"its external backend {fault} at {name_nodes(by_node)}: {by_node[min(by_node)]}"
        subject = shown_subject(with_database_number(f"keyspace {keyspace}", numbers))
        remedy = f"{step} The nodes resume by themselves."
        yield _problem(PROBLEM, "backend-failing", "keyspaces", subject, text, remedy)


def _large_collections(survey: Survey) -> Iterator[Problem]:
    remedy = (
        "Remove elements or split it, because at the limit it cannot grow. If it holds a queue's finished "
        "jobs, keep fewer; see `comity manual operating/external-backends`."
    )
    numbers = survey.newest_answer.databases
    for status in survey.answers.values():
        for name, group in status.groups.items():
            subject = shown_subject(with_database_number(f"keyspace {keyspace_of_group(name)}", numbers))
            for text in group.large_collections or ():
                yield _problem(WARNING, "collection-large", "keyspaces", subject, text, remedy)


def _long_revisions(survey: Survey) -> Iterator[Problem]:
    for subject, store in etcd_stores(survey.alert_input).items():
        command = f"`comity renumber --keyspace {store.keyspace}`"
        if store.is_renumbering:
            text = "its etcd store is being renumbered, and rejects all calls"
            remedy = f"If {command} has been interrupted, run it again."
            yield _problem(PROBLEM, "store-renumbering", "keyspaces", subject, text, remedy)
        elif is_long(store.revision):
            text = "its etcd store has long revisions, which clients in Lua round, so that they miss changes"
            remedy = f"Other clients need nothing. For APISIX and the like, run {command}."
            yield _problem(WARNING, "revisions-long", "alerts", subject, text, remedy)


def _stores_without_fronts(survey: Survey) -> Iterator[Problem]:
    """Name the etcd stores for which that is no reason for an alert."""
    for name, fronts in etcd_fronts_in(survey.alert_input).items():
        if fronts.lacks_front and not fronts.is_stranded:
            text = f"no front serves the etcd store in keyspace {name}"
            remedy = remedy_for("etcd-store-unserved", "", {})
            yield _problem(WARNING, "etcd-store-idle", "etcd", "cluster", text, remedy)


def _refusals(survey: Survey) -> Iterator[Problem]:
    """Report once for all nodes each refusal that has a remedy of its own."""
    heard = {node: status.refusals for node, status in survey.measured.items()}
    asked = {node: describe_refusals(status.availability) for node, status in survey.answers.items()}
    nodes_by_refusal: dict[tuple[str, str], list[int]] = defaultdict(list)
    for node, refusals in (heard | asked).items():
        for refusal in refusals.items():
            nodes_by_refusal[refusal].append(node)
    rule = KEYSPACE_UNAVAILABLE
    for (cause, text), nodes in nodes_by_refusal.items():
        yield _problem(
            PROBLEM, rule.name, rule.topic, name_nodes(nodes), text, REFUSAL_REMEDIES.get(cause, "")
        )


def _keyspace_faults(survey: Survey) -> Iterator[Problem]:
    """Say what each node with an unavailable keyspace can and cannot serve."""
    rule = KEYSPACE_UNAVAILABLE
    for node, status in survey.answers.items():
        keyspaces, subject = status.availability, f"node {node}"
        keyspaces = {name: each for name, each in keyspaces.items() if each.cause not in REFUSAL_REMEDIES}
        if phrases := describe_faults(keyspaces):
            if served := [name for name, each in keyspaces.items() if each.reads and each.writes]:
                phrases.append(f"can read and write {list_keyspaces(served)}")
            faulty = {name for name, each in keyspaces.items() if each.is_faulty}
            is_explained = faulty <= dict(_failing_backends(status)).keys()
            remedy = "" if is_explained else remedy_for(rule.name, subject, {})
            yield _problem(PROBLEM, rule.name, rule.topic, subject, "; ".join(phrases), remedy)


def _unfinished_work(survey: Survey) -> Iterator[Problem]:
    def warning(name: str, subject: str, text: str, remedy: str = "") -> Problem:
        return _problem(WARNING, name, "changes", subject, text, remedy)

    names = survey.alert_input.names
    for status in survey.measured.values():
        for group in status.groups:
            for peer, progress in group.catching_up.items():
                text = f"is catching up on {names.get(group.number, group.number)}: {progress}"
                yield warning("catching-up", f"node {peer}", text)
    for answer in survey.answers.values():
        for reason in answer.lacking:
            yield warning("protocol-missing", "cluster", reason)
        for name, setting in answer.known_catalogue.settings.items():
            if setting.error:
                yield warning("keyspace-refused", f"configured keyspace {name!r}", setting.error)
    cancelled = survey.newest_answer.known_catalogue.cancelled
    for name, change in cancelled.items():
        remedy = f"Remove the cause and repeat it, or give it up with `{dismissal_command(name, change)}`."
        yield warning("change-cancelled", "cluster", cancellation_text(name, change), remedy)
    for keyspace in survey.newest_view.keyspaces:
        if keyspace.trouble and keyspace.name not in cancelled:
            yield warning("keyspace-trouble", f"keyspace {keyspace.name}", keyspace.trouble)


_SCRUB_ADVICE = {
    integrity.REPAIRING: (WARNING, "Wait for the repair; `comity logs` shows its progress."),
    integrity.INCOMPLETE: (WARNING, "Once all nodes are back, run `comity scrub`."),
    **dict.fromkeys(
        (integrity.DAMAGED, integrity.DIVERGED),
        (PROBLEM, "If no repair begins, read `comity manual operating/scrubbing-and-repair`."),
    ),
}
"""The level and the next step for each kind of finding that has no alert."""


def _scrub_findings(survey: Survey) -> Iterator[Problem]:
    for status in survey.statuses.values():
        for each in status.integrity.findings if status.integrity else ():
            if each.kind in _SCRUB_ADVICE:
                level, remedy = _SCRUB_ADVICE[each.kind]
                subject = shown_subject(each.subject)
                yield _problem(level, f"scrub-{each.kind}", "scrub", subject, each.text, remedy)


def _protection(survey: Survey) -> Iterator[Problem]:
    if insecure := [node for node, status in survey.answers.items() if status.insecure]:
        text = "insecure: --insecure gives full access to anyone who can reach a port"
        remedy = "Create certificates and an admin user; see `comity manual operating/tls`."
        yield _problem(WARNING, "insecure", "security", name_nodes(insecure), text, remedy)
    for shortfall in sorted({each.standby_shortfall or "" for each in survey.answers.values()} - {""}):
        remedy = "Fix that, or restart the standby's `comity import` with the option that accepts it."
        yield _problem(PROBLEM, "standby-shortfall", "standby", "cluster", shortfall, remedy)
    encrypted = [node for node, status in survey.answers.items() if status.encrypted]
    for node, status in survey.answers.items():
        if encrypted and not status.encrypted:
            text = f"does not encrypt its data at rest, unlike {name_nodes(encrypted)}"
            remedy = "Replace it with a node that starts with --encryption-key."
            yield _problem(WARNING, "unencrypted", "encryption", f"node {node}", text, remedy)


def _backup_choices(survey: Survey) -> Iterator[Problem]:
    backups = [status.backup for status in survey.measured.values() if status.backup]
    if text := max((each.open_choices for each in backups), default=""):
        remedy = "Restart the backup with that option; see `comity manual operating/backup`."
        yield _problem(PROBLEM, "backup-choice", "backup", "cluster", text, remedy)


def clock_skew(ahead_ms: Mapping[int, tuple[float, float]]) -> Iterator[Problem]:
    """Compare the `Report.clock_ms` of some nodes. A slow reply is not mistaken for skew."""
    if not ahead_ms:
        return
    first = max(ahead_ms, key=lambda node: ahead_ms[node][0])
    last = min(ahead_ms, key=lambda node: ahead_ms[node][1])
    if (apart_ms := ahead_ms[first][0] - ahead_ms[last][1]) > MAX_CLOCK_SKEW_MS:
        text = f"the clock of node {first} is {apart_ms:.0f} ms ahead of that of node {last}"
        yield _problem(WARNING, "clock-skew", "clocks", "cluster", text, remedy_for("clocks-differ", "", {}))


def _wrong_clocks(survey: Survey) -> Iterator[Problem]:
    """Name the running nodes that lack connections, and whose clocks are far from most, ours included."""
    if all(each.cause != UNLINKED for each in survey.absences.values()):
        return
    ahead_s = {node: each.clock_ms[0] / 1000 for node, each in survey.reports.items() if each.clock_ms}
    usual_s = median_low([0, *ahead_s.values()])
    for node, status in survey.answers.items():
        error_s = ahead_s.get(node, usual_s) - usual_s
        if abs(error_s) >= WRONG_CLOCK_S and not all(status.links.values()):
            days = round(abs(error_s) / DAY_S)
            amount = f"{days:,} days" if days > 1 else f"{abs(error_s):,.0f} s"
            text = f"its clock is {amount} {'ahead' if error_s > 0 else 'behind'}"
            remedy = (
                f"Correct the clock of node {node} first: by a wrong clock, the certificates of its peers "
                f"seem invalid. {remedy_for('clocks-differ', '', {})}"
            )
            yield _problem(PROBLEM, "clock-wrong", "clocks", f"node {node}", text, remedy)


def _unknowns(survey: Survey) -> Iterator[Problem]:
    if survey.outsiders and survey.unchecked:
        text = f"cannot be seen from {name_nodes(survey.outsiders)}, and may be serving"
        remedy = "Open the dashboard of another node, or run `comity status` where it reaches one."
        yield _problem(UNKNOWN, "out-of-sight", "nodes", name_nodes(survey.unchecked), text, remedy)
    for node, report in survey.reports.items():
        subject = f"node {node}"
        if node in survey.absences and report.status is None:
            continue
        if node in survey.gateways and node in survey.measured:
            continue  # Its Redis port may be open only to its own machine.
        if report.error == NO_ADDRESS:
            text = f"cannot be queried: {NO_ADDRESS}"
            yield _problem(
                UNKNOWN, "no-address", "nodes", subject, text, f"comity member update {node} PEER REDIS"
            )
        elif report.status is None and report.error:
            state = "is running" if survey.outsiders else "is connected to its peers"
            text = f"{state}, but cannot be queried from this machine: {report.error}"
            remedy = "Check the login, the certificate, and any firewall in front of its Redis port."
            yield _problem(PROBLEM, "query-failed", "nodes", subject, text, remedy)
        elif node in survey.unchecked and not survey.outsiders:
            yield _problem(UNKNOWN, "unchecked", "nodes", subject, "has not reported its status yet")
    if brief := survey.answers.keys() - survey.measured.keys():
        text = f"disks, certificates and the backup cannot be checked: {survey.reports[min(brief)].error}"
        remedy = "This check needs the command COMITY.CLUSTER."
        yield _problem(UNKNOWN, "query-refused", "alerts", name_nodes(brief), text, remedy)
    if survey.quorum_loss:
        text = "alerts on load and slow disks cannot fire or resolve without a quorum"
        yield _problem(UNKNOWN, "alerts-stopped", "alerts", "cluster", text)
