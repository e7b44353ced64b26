"""Alert rules, each as a function over the cluster's status and as a Prometheus expression.

To add an alert, write its function and add an entry to `RULES`. The reference page and the Prometheus rules
file are generated from that table. `comity status`, `comity doctor` and the dashboard evaluate the same
functions, see `comity.node.status.problems`.
"""

import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from comity.formats.etcd_stores import NEARLY_FULL_PERCENT
from comity.node.runtime import container_advice
from comity.node.runtime.messages.core import GroupSample, NodeSample, StoreSample
from comity.node.runtime.metrics import BUCKETS_NS
from comity.observe.absence import AWAY, LOST_DATA, UNLINKED, Absence
from comity.observe.background_tasks import BACKEND_CLEANUP
from comity.observe.etcd_fronts import StoreFronts
from comity.observe.integrity import NO_MAJORITY, REPAIR_WAITS
from comity.units import DAY_S, MIB

SLOW_FSYNC_NS = 100_000_000
_LAST_FAST_BUCKET = bisect_left(BUCKETS_NS, SLOW_FSYNC_NS)
"""The histogram bucket that contains `SLOW_FSYNC_NS`. Only the later ones hold nothing but slow fsyncs."""
MIN_SLOW_FSYNCS = 3
"""Slow WAL fsyncs required between two evaluations. One or two may be just a brief disk stall."""
DISK_STALLED_ALERT = "disk-stalled"
USERS_OUTDATED_ALERT = "users-outdated"
USERS_OUTDATED_TEXT = (
    "has missed a change that takes access away from a user. While it runs, it admits that user to the "
    "keyspaces that stay available in a partition"
)
DISK_FREE_DIVISOR = 10
"""A disk is nearly full if its free space is below its size divided by this number."""
CERTIFICATE_WARNING_S = 14 * 86_400
MAX_CLOCK_SKEW_MS = 2_000
QUEUE_FULL_SHARE = 0.8
"""A group's queue counts as full above this fraction of `commands_waiting`."""
BUSY = 0.8
"""A node is CPU-saturated if it runs or waits for a CPU for more than this share of the time."""
HOT_SHARD_SHARE = 0.5
HOT_KEY_SHARE = 0.25
MAX_RESENT_BATCHES_PER_S = 0.2
"""The rate of resent batches above which messages count as lost."""
MAX_DIGITS = 15
"""The end time of a silenced alert must have fewer digits than this."""
MAX_BACKUP_AGE_S = 30
MAX_STANDBY_LAG_S = 60
VERDICT_MAX_AGE_S = 3600
"""Consistency probe verdicts older than this are ignored."""


class AlertInput(NamedTuple):
    """The view of the cluster that alert rules evaluate.

    `statuses` has the latest status of each reachable node, and `previous` its status `elapsed_s` earlier.
    `ahead_ms` is how far each node's clock is ahead of ours. `names` maps group IDs to names.
    """

    members: Sequence[int]
    statuses: Mapping[int, NodeSample]
    previous: Mapping[int, NodeSample]
    elapsed_s: Mapping[int, float]
    wall_s: float
    ahead_ms: Mapping[int, int]
    names: Mapping[int, str]
    commands_waiting: int
    """The limit on a group's queued commands, `NodeLimits.commands_waiting`."""
    ineffective_settings: Mapping[str, Sequence[str]] = {}
    """By keyspace, a sentence for each setting that has no effect there."""
    disk_stalls: Mapping[int, str] = {}
    """By node, the description of a recent disk stall. A node that sends no status may still have one."""
    standby_lag_ms: int = 0
    absences: Mapping[int, Absence] = {}
    """Why members are out of touch, where that is known."""
    cluster_format: int = 0
    newest_formats: Mapping[int, int] = {}
    """By node, the newest cluster format version that it supports."""
    is_open: bool = False
    """Whether a node that should be secure admits clients without a login."""
    outdated_users: Sequence[int] = ()
    """The members that have missed a revocation."""
    voters: Collection[int] = ()
    gateways: Collection[int] = ()
    """The members that are recorded as gateways."""


Findings = dict[str, str]
"""The firing alerts of one rule: a description of the problem for each subject, such as `node 3`."""


class Rule(NamedTuple):
    """An alert rule. It fires once its condition has held for `pending_s` seconds.

    `find` evaluates the condition, and `remedy` advises the operator. `expression` is the condition in
    PromQL. It must allow for scrapes that are a minute apart, and that reach each node at a different time.
    In `remedy`, NODE stands for the ID of the node that is the subject.
    """

    name: str
    summary: str
    remedy: str
    expression: str
    find: Callable[[AlertInput], Findings]
    pending_s: int = 15
    topic: str = "alerts"
    """The part of the verdict, and the subject in `comity doctor`, to which its findings belong."""
    is_warning: bool = False
    """Whether the cluster works as it should meanwhile. A warning does not make `comity doctor` fail."""
    is_reminder: bool = False
    """Whether it is a warning about a step of an upgrade, which does not make `comity alerts` fail either."""
    warns_first: bool = False
    """Whether the condition is only a warning until the alert has fired."""
    needs_leader: bool = False
    """Whether only the metadata leader has the input, such as earlier samples. Tools then show the alert."""


def unreachable_nodes(cluster: AlertInput) -> Findings:
    """Find servers that have not reported a status, and of which nothing else is known."""
    missing = {node: cluster.absences.get(node, Absence()) for node in cluster.members}
    return {
        f"node {node}": absence.text
        for node, absence in missing.items()
        if node not in cluster.statuses and node not in cluster.gateways and absence.cause == AWAY
    }


def absent_nodes(cause: str, cluster: AlertInput) -> Findings:
    """Find servers that are out of touch for this cause."""
    return {
        f"node {node}": each.text
        for node, each in cluster.absences.items()
        if each.cause == cause and node not in cluster.gateways
    }


def absent_gateways(cluster: AlertInput) -> Findings:
    """Find gateways that are out of touch for any cause."""
    return {
        f"node {node}": f"{cluster.absences.get(node, Absence()).text} (it is a gateway)"
        for node in cluster.members
        if node in cluster.gateways and (node in cluster.absences or node not in cluster.statuses)
    }


def versions_differ(cluster: AlertInput) -> Findings:
    """Report the cluster if its nodes run different releases."""
    releases = {node: status.version for node, status in sorted(cluster.statuses.items())}
    if len(set(releases.values())) == 1 and releases.keys() <= cluster.newest_formats.keys():
        # Builds between two releases share a number.
        releases = {
            node: f"{each} with format {cluster.newest_formats[node]}" for node, each in releases.items()
        }
    nodes_by_release: dict[str, list[str]] = {}
    for node, release in releases.items():
        nodes_by_release.setdefault(release, []).append(f"node {node}")
    text = "; ".join(f"{release} on {', '.join(nodes)}" for release, nodes in nodes_by_release.items())
    return {"cluster": f"the nodes run different versions: {text}"} if len(nodes_by_release) > 1 else {}


def upgrade_unfinalized(cluster: AlertInput) -> Findings:
    """Report the cluster if all its members are ready, and support a newer format than the one in use."""
    ready = {node for node, status in cluster.statuses.items() if status.ready}
    common = min(
        (cluster.newest_formats.get(node, 0) if node in ready else 0 for node in cluster.members), default=0
    )
    text = (
        f"the upgrade is not finalized: all nodes support format {common}, but use {cluster.cluster_format}"
    )
    return {"cluster": text} if 0 < cluster.cluster_format < common else {}


def not_ready(cluster: AlertInput) -> Findings:
    """Find nodes that are reachable but not ready."""
    return {
        f"node {node}": f"not ready: {status.health}"
        for node, status in cluster.statuses.items()
        if not status.ready
    }


def unavailable_groups(cluster: AlertInput) -> Findings:
    """Find groups that no reachable replica can serve."""
    groups: dict[int, list[GroupSample]] = {number: [] for number in cluster.names}
    for status in cluster.statuses.values():
        for group in status.groups:
            groups.setdefault(group.number, []).append(group)
    return {
        f"keyspace {cluster.names.get(number, number)}": known[0].trouble
        if known
        else "all of its replicas are unreachable"
        for number, known in groups.items()
        if all(group.trouble for group in known)
    }


def stuck_replicas(cluster: AlertInput) -> Findings:
    """Find nodes with a replica that cannot finish catching up."""
    return {
        f"node {node}": f"cannot catch up on {cluster.names.get(group.number, group.number)}: {reason}"
        for status in cluster.statuses.values()
        for group in status.groups
        for node, reason in group.stuck.items()
    }


def failing_tasks(cleanup: bool, cluster: AlertInput) -> Findings:
    """Find nodes on which `BACKEND_CLEANUP`, or else any other background task, keeps failing."""
    return {
        f"node {node}": ". It also ".join(texts)
        for node, status in cluster.statuses.items()
        if (
            texts := [
                text
                for task, text in status.failing_tasks.items()
                if (task == BACKEND_CLEANUP.name) == cleanup
            ]
        )
    }


def etcd_fronts_in(cluster: AlertInput) -> dict[str, StoreFronts]:
    """Return the fronts of each etcd store, by keyspace. Of two leaders' reports, the later one counts."""
    samples = sorted(cluster.statuses.values(), key=lambda each: each.at_ms)
    return dict(
        sorted({name: each for sample in samples for name, each in sample.etcd_fronts.items()}.items())
    )


def etcd_fronts_down(cluster: AlertInput) -> Findings:
    """Find fronts that no longer serve, and were not stopped on purpose."""
    return {
        f"front {url}": f"is down, or cannot serve the etcd store in keyspace {name}"
        for name, fronts in etcd_fronts_in(cluster).items()
        for url in fronts.down
    }


def etcd_stores_unserved(cluster: AlertInput) -> Findings:
    """Find etcd stores whose clients or leases wait for a front."""
    return {
        f"keyspace {name}": "no front serves its etcd store"
        + (", so its leases do not end" if fronts.leases else "")
        for name, fronts in etcd_fronts_in(cluster).items()
        if fronts.is_stranded
    }


def slow_disk(cluster: AlertInput) -> Findings:
    """Find nodes on which at least three, and more than 1%, of the recent WAL fsyncs took over 100 ms."""
    found = {}
    for node, status in cluster.statuses.items():
        last = cluster.previous.get(node)
        if last is None or last.incarnation != status.incarnation:
            continue
        counts = [now - then for now, then in zip(status.sync[1:], last.sync[1:], strict=True)]
        slow = sum(counts[_LAST_FAST_BUCKET + 1 :])
        if slow >= MIN_SLOW_FSYNCS and 100 * slow > sum(counts):
            text = f"{slow} of {sum(counts)} WAL fsyncs took over {SLOW_FSYNC_NS // 1_000_000} ms"
            found[f"node {node}"] = text
    return found


def disk_stalled(cluster: AlertInput) -> Findings:
    """Find nodes on which disk work has recently waited for too long."""
    return {f"node {node}": text for node, text in cluster.disk_stalls.items()}


def disk_full_soon(cluster: AlertInput) -> Findings:
    """Find nodes with less than 10% of their disk free."""
    return {
        f"node {node}": f"{status.disk_free_bytes >> 20:,} MiB of {status.disk_bytes >> 20:,} MiB free"
        for node, status in cluster.statuses.items()
        if DISK_FREE_DIVISOR * status.disk_free_bytes < status.disk_bytes
    }


def etcd_stores(cluster: AlertInput) -> dict[str, StoreSample]:
    """Return the state of each etcd store by its subject, from the leader or else the latest replica."""
    found = [
        (group.leader == node, group.store.revision, node, group.number, group.store)
        for node, status in cluster.statuses.items()
        for group in status.groups
        if group.store is not None
    ]
    return {f"keyspace {store.keyspace}": store for *_, store in sorted(found)}


def full_stores(is_full: bool, cluster: AlertInput) -> Findings:
    """Find the etcd stores that refuse puts, or else those that soon will."""
    found = {}
    for subject, store in etcd_stores(cluster).items():
        share, limit, limit_bytes = store.tightest_limit
        used = f"{share:.0%} of its {limit} of {limit_bytes / MIB:,.1f} MiB"
        if is_full and store.is_full:
            found[subject] = f"its etcd store is full, at {used}, and refuses puts"
        elif not (is_full or store.is_full) and 100 * share >= NEARLY_FULL_PERCENT:
            found[subject] = f"its etcd store takes {used}"
    return found


def certificate_expiring(cluster: AlertInput) -> Findings:
    """Find nodes whose TLS certificate has expired or expires soon."""
    found = {}
    for node, status in cluster.statuses.items():
        left_s = status.certificate_ends_s - cluster.wall_s
        if status.certificate_ends_s and left_s < CERTIFICATE_WARNING_S:
            ended = "has expired" if left_s <= 0 else f"expires in {int(left_s // DAY_S)} days"
            found[f"node {node}"] = f"its certificate {ended}"
    return found


def open_access(cluster: AlertInput) -> Findings:
    """Report a cluster that has TLS, but needs no login."""
    text = "the user default needs no password, so anyone who can reach a port has access"
    return {"cluster": text} if cluster.is_open else {}


def users_outdated(cluster: AlertInput) -> Findings:
    """Find members that have missed a revocation."""
    return {f"node {node}": USERS_OUTDATED_TEXT for node in cluster.outdated_users}


def guarantee_violated(cluster: AlertInput) -> Findings:
    """Find keyspaces in which the consistency probe recently observed a violation."""
    return {
        f"keyspace {verdict.keyspace}": f"is not {verdict.level}; the history is in {verdict.history}"
        for status in cluster.statuses.values()
        for verdict in status.verdicts
        if not verdict.holds and cluster.wall_s - verdict.at_s < VERDICT_MAX_AGE_S
    }


def clock_skew(cluster: AlertInput) -> Findings:
    """Find nodes with too much clock skew, which affects key expiry and leases."""
    return {
        f"node {node}": f"its clock is {abs(ahead) / 1000:.1f} s {'ahead' if ahead > 0 else 'behind'}"
        for node, ahead in cluster.ahead_ms.items()
        if abs(ahead) > MAX_CLOCK_SKEW_MS
    }


def setting_ineffective(cluster: AlertInput) -> Findings:
    """Find keyspaces with a setting that has no effect in their replication mode."""
    return {f"keyspace {name}": "; ".join(texts) for name, texts in cluster.ineffective_settings.items()}


def log_time_ahead(cluster: AlertInput) -> Findings:
    """Find groups whose replicated log clock is ahead of the node clocks, so that their keys do not
    expire.
    """
    return {
        f"keyspace {cluster.names.get(group.number, group.number)}": (
            f"its log clock is {group.ahead_ms // 1000:,} s ahead of the node clocks, so its keys do "
            "not expire"
        )
        for status in cluster.statuses.values()
        for group in status.groups
        if group.ahead_ms
    }


def queue_full_soon(cluster: AlertInput) -> Findings:
    """Find groups whose command queue is nearly full on some node."""
    return {
        f"keyspace {cluster.names.get(group.number, group.number)}": (
            f"{group.waiting:,} commands are queued on node {node}"
        )
        for node, status in cluster.statuses.items()
        for group in status.groups
        if group.waiting > QUEUE_FULL_SHARE * cluster.commands_waiting
    }


def messages_lost(cluster: AlertInput) -> Findings:
    """Find nodes that frequently resend batches after a timeout."""
    found = {}
    for node, status in cluster.statuses.items():
        last = cluster.previous.get(node)
        elapsed_s = cluster.elapsed_s.get(node, 0.0)
        if last is not None and last.incarnation == status.incarnation and elapsed_s > 0:
            rate = (status.resent - last.resent) / elapsed_s
            if rate > MAX_RESENT_BATCHES_PER_S:
                found[f"node {node}"] = f"{60 * rate:.0f} batches per minute timed out and were resent"
    return found


def is_cpu_saturated(last: NodeSample, status: NodeSample, elapsed_s: float) -> bool:
    """Return whether a node spent most of the interval running or waiting for a CPU."""
    worked_ns = status.spent_ns - last.spent_ns + status.lacked_ns - last.lacked_ns
    return last.incarnation == status.incarnation and elapsed_s > 0 and worked_ns / 1e9 / elapsed_s > BUSY


def hot_key(cluster: AlertInput) -> Findings:
    """Find CPU-saturated nodes on which one key receives a large share of the commands."""
    return {
        f"node {node}": f"CPU is saturated, and {key.share:.0%} of commands access one key"
        for node, status in cluster.statuses.items()
        if node in cluster.previous
        and is_cpu_saturated(cluster.previous[node], status, cluster.elapsed_s[node])
        for key in status.keys
        if key.share > HOT_KEY_SHARE
    }


def hot_shard(cluster: AlertInput) -> Findings:
    """Find groups that receive most of the commands on a CPU-saturated node."""
    found = {}
    for node, status in cluster.statuses.items():
        last = cluster.previous.get(node)
        if last is None or not is_cpu_saturated(last, status, cluster.elapsed_s[node]):
            continue
        known = {group.number: group.commands for group in last.groups}
        new = Counter(
            {group.number: max(0, group.commands - known.get(group.number, 0)) for group in status.groups}
        )
        ((number, count),) = new.most_common(1) or ((0, 0),)
        if len(new) > 1 and count > HOT_SHARD_SHARE * new.total() > 0:
            name = cluster.names.get(number, number)
            found[f"keyspace {name}"] = (
                f"receives {count / new.total():.0%} of the commands on node {node}, whose CPU is saturated"
            )
    return found


def standby_behind(cluster: AlertInput) -> Findings:
    """Report a standby whose data is too old."""
    lag_s = cluster.standby_lag_ms // 1000
    return {"cluster": f"the standby is {lag_s:,} s behind its source"} if lag_s > MAX_STANDBY_LAG_S else {}


def backup_old(cluster: AlertInput) -> Findings:
    """Report the cluster if even the newest backup recovery point that any node knows of is too old."""
    backups = [status.backup for status in cluster.statuses.values() if status.backup]
    # A node that has heard from no backup process counts from its own start, which must not hide the problem.
    informed = [each for each in backups if each.process or each.newest_ms]
    age_ms, trouble = min(((each.age_ms, each.trouble) for each in informed or backups), default=(0, ""))
    text = f"no complete recovery point in the last {age_ms // 1000} s: {trouble or 'the target is slow'}"
    return {"cluster": text} if age_ms > 1000 * MAX_BACKUP_AGE_S else {}


def backup_unverified(cluster: AlertInput) -> Findings:
    """Report if the last test restore of the backup failed."""
    reason = max((status.backup.refuted for status in cluster.statuses.values() if status.backup), default="")
    return {"cluster": reason} if reason else {}


def backup_damaged(cluster: AlertInput) -> Findings:
    """Report if the backup's newest recovery point has lost an object or its key."""
    reason = max((status.backup.damage for status in cluster.statuses.values() if status.backup), default="")
    return {"cluster": f"the latest recovery point cannot be restored: {reason}"} if reason else {}


def backup_outdated(cluster: AlertInput) -> Findings:
    """Report a backup process that is older than a node."""
    for node, status in cluster.statuses.items():
        if (backup := status.backup) is not None and backup.is_outdated:
            old = f"the backup process {backup.process} runs version {backup.version or '0.3 or older'}"
            return {"cluster": f"{old}, but node {node} runs {status.version}"}
    return {}


def backup_misses_nodes(cluster: AlertInput) -> Findings:
    """Find ready voters that know of no recent recovery point, while another node does."""
    backups = {node: each.backup for node, each in cluster.statuses.items() if each.backup and each.ready}
    # The margin keeps a backup that is getting old everywhere from being blamed on one node.
    if not any(each.newest_ms and each.age_ms < 1000 * MAX_BACKUP_AGE_S / 2 for each in backups.values()):
        return {}
    return {
        f"node {node}": "the backup does not reach it, and may stop if another node fails"
        for node, each in backups.items()
        if node in cluster.voters and each.age_ms > 1000 * MAX_BACKUP_AGE_S
    }


def backup_locked_out(cluster: AlertInput) -> Findings:
    """Report a backup that works only as long as its connections stay open."""
    reason = max((each.backup.login_error for each in cluster.statuses.values() if each.backup), default="")
    return {"cluster": f"the backup could not log in again after a restart: {reason}"} if reason else {}


def backup_cleanup_failing(cluster: AlertInput) -> Findings:
    """Report a backup whose old objects pile up."""
    reason = max((each.backup.cleanup_error for each in cluster.statuses.values() if each.backup), default="")
    return {"cluster": f"the backup keeps growing: {reason}"} if reason else {}


def scrub_overdue(cluster: AlertInput) -> Findings:
    """Find nodes that have not scrubbed all of their data within the period."""
    return {
        f"node {node}": f"some of its data has not been scrubbed for {scrub.age_s:,} s; the period is "
        f"{scrub.period_s:,} s"
        for node, status in cluster.statuses.items()
        if (scrub := status.integrity) is not None and scrub.is_overdue
    }


def integrity_findings(kind: str, cluster: AlertInput) -> Findings:
    """Find what any node reports with this kind. The peers report for a node that stops for a repair."""
    reports = [status.integrity for status in cluster.statuses.values() if status.integrity is not None]
    return {each.subject: each.text for report in reports for each in report.findings if each.kind == kind}


RATE_WINDOW = "4m"
"""The range of each rate in PromQL. A rate needs two samples, and this holds four at Prometheus's default
scrape interval, so that a failed scrape does not reset an alert.
"""
_CPU_SHARE_EXPRESSION = (
    f"(rate(process_cpu_seconds_total{{job='comity'}}[{RATE_WINDOW}]) + "
    f"rate(comity_processor_lacked_seconds_total[{RATE_WINDOW}]))"
)
_SHARD_LOAD_EXPRESSION = f"rate(comity_keyspace_commands_total[{RATE_WINDOW}])"
_CLOCK_OFFSET_EXPRESSION = "(comity_time_seconds - timestamp(comity_time_seconds))"
"""How far a node's clock is ahead of Prometheus's. Unlike the clock, this does not depend on when the node
was scraped.
"""
_FSYNCS_EXPRESSION = f"increase(comity_journal_sync_seconds_count[{RATE_WINDOW}])"
_SLOW_FSYNCS_EXPRESSION = (
    f"({_FSYNCS_EXPRESSION} - ignoring (le) increase(comity_journal_sync_seconds_bucket"
    f"{{le='{BUCKETS_NS[_LAST_FAST_BUCKET] / 1e9}'}}[{RATE_WINDOW}]))"
)
_MIN_SLOW_FSYNCS_IN_WINDOW = 6 * MIN_SLOW_FSYNCS
"""The fewest slow fsyncs that fire the built-in alert, which needs them in six evaluations in a row. A brief
stall stays in a PromQL range for minutes, so the rule's `for` cannot filter it out.
"""
_STORE_REMEDY = (
    "Delete keys and run `etcdctl compact`, or [raise the limit](etcd-api.md#space): the quota with "
    "`comity cli REV.TICK KEYSPACE:map STORE QUOTA BYTES`, or `maxmemory` with `comity config set`."
)
KEYSPACE_UNAVAILABLE = Rule(
    "keyspace-unavailable",
    "A node cannot read or cannot write a keyspace. That node raises and lists the alert, even without a "
    "majority.",
    "Remove the cause that is named. If it is in an [external backend](../operating/external-backends.md), "
    "repair that; the nodes need no restart. Until then, send clients to any node that [can serve the "
    "keyspace](../operating/monitoring.md#keyspace-availability).",
    "comity_keyspace_readable == 0 or (comity_keyspace_writable == 0 unless on (instance) "
    "(comity_writes_blocked == 1 or comity_standby == 1))",
    lambda _: {},  # `AvailabilityAlert` evaluates it on each node.
    topic="keyspaces",
)
RULES = (
    Rule(
        "node-away",
        "A cluster member other than a gateway is unreachable.",
        "If its process is down, read the end of its log and start it. If it runs, check the network. If its "
        "data is lost, run `comity deploy rebuild NODE`. If its "
        "machine is lost for good, [replace it](../operating/replacing-a-node.md) with "
        "`comity deploy replace NODE HOST --package WHEEL`.",
        "up{job='comity'} == 0",
        unreachable_nodes,
        topic="nodes",
    ),
    Rule(
        "node-lost-data",
        "A member has come back with an empty or outdated data directory, so the others reject it.",
        "If its volume is only not mounted, mount it and restart the node. Otherwise [rebuild "
        "it](../operating/replacing-a-node.md) with `comity deploy rebuild NODE`, or with "
        "`comity rebuild NODE` on its machine.",
        f"max(comity_absent_peers{{cause='{LOST_DATA}'}}) > 0",
        partial(absent_nodes, LOST_DATA),
        0,
        topic="nodes",
    ),
    Rule(
        "node-unlinked",
        "A member is running, but a connection between it and another member cannot be made.",
        "Open the peer ports in the firewall, or correct a wrong address with `comity member update`. For a "
        "failed handshake, `comity logs` names the certificate or setting.",
        f"max(comity_absent_peers{{cause='{UNLINKED}'}}) > 0",
        partial(absent_nodes, UNLINKED),
        topic="ports",
    ),
    Rule(
        "gateway-away",
        "A gateway is stopped or cut off. Only its own clients are affected, but an upgrade cannot be "
        "finalized. In Prometheus, scrape gateways under another job than `comity`.",
        "Start the gateway, or check its network. If its disk was wiped, install it again with "
        "`comity deploy add --gateway HOST`. If it is gone for good, run `comity deploy remove NODE` or "
        "`comity member remove NODE`.",
        "max(comity_absent_gateways) > 0",
        absent_gateways,
        topic="nodes",
        is_warning=True,
    ),
    Rule(
        "node-not-ready",
        "A node is running but cannot serve every keyspace.",
        "A node that starts or catches up needs only time. Otherwise, check the network and `comity logs`.",
        "comity_ready == 0",
        not_ready,
        30,
        topic="nodes",
    ),
    Rule(
        "keyspace-unserved",
        "A keyspace or one of its shards is unavailable on every node.",
        "Usually too many replicas are down or cut off; `comity shards` lists their nodes. If the keyspace "
        "has an external backend, check that too.",
        # If all replicas are down, `comity_served` is absent, and only the other nodes know the keyspace.
        "max by (keyspace) (comity_served) == 0 or (count by (keyspace) (comity_database) "
        "unless on (keyspace) comity_served and on () up{job='comity'} == 0)",
        unavailable_groups,
        topic="keyspaces",
    ),
    KEYSPACE_UNAVAILABLE,
    Rule(
        "task-failing",
        "A background task of a node keeps failing, such as compaction or the reload of certificates.",
        "Remove the cause that is named. `comity logs` has the errors.",
        f"comity_task_failing{{task!='{BACKEND_CLEANUP.name}'}} > 0",
        partial(failing_tasks, False),
        topic="tasks",
    ),
    Rule(
        "cleanup-failing",
        "The data of a dropped or moved keyspace cannot be deleted from its external backend.",
        "Repair the backend. If it is gone for good, add the alert to `comity-alerts-off`.",
        f"comity_task_failing{{task='{BACKEND_CLEANUP.name}'}} > 0",
        partial(failing_tasks, True),
        topic="tasks",
    ),
    Rule(
        "etcd-front-down",
        "A front of etcd's API has not served for 20 s, and was not stopped on purpose.",
        "Start it again, or remove the cause that its log names. If it is gone for good, run "
        "`comity etcd --forget URL`, with its `--keyspace` if it had one.",
        "max by (keyspace) (comity_etcd_fronts{state='down'}) > 0",
        etcd_fronts_down,
        topic="etcd",
    ),
    Rule(
        "etcd-store-unserved",
        "No front serves an etcd store, although one should run or the store has leases. Leases end only "
        "while a front runs.",
        "Start a [front](etcd-api.md#health). If the store needs none for now, run "
        "`comity etcd --forget all`, with its `--keyspace` unless that is `etcd`.",
        "max by (keyspace) (comity_etcd_store_unserved) > 0",
        etcd_stores_unserved,
        topic="etcd",
    ),
    Rule(
        "catch-up-stuck",
        "A replica cannot finish catching up, so its keyspace has one copy fewer.",
        "Check that node's link, disk and log. On the sender, free disk "
        "space, or raise `bounds.backlog_bytes` or `bounds.transfer_rate_bytes`. If that does not help, "
        "reduce the write load.",
        "comity_stuck_replicas > 0",
        stuck_replicas,
        30,
        warns_first=True,
    ),
    Rule(
        "slow-disk",
        "More than 1% of WAL fsyncs take over 100 ms, which can delay writes.",
        "Check the disk for competing I/O and hardware errors. The cluster moves leaders off the node "
        "where it can.",
        f"{_SLOW_FSYNCS_EXPRESSION} >= {_MIN_SLOW_FSYNCS_IN_WINDOW} > 0.01 * {_FSYNCS_EXPRESSION}",
        slow_disk,
        30,
        needs_leader=True,
    ),
    Rule(
        DISK_STALLED_ALERT,
        "A write or another job on a node's disk does not finish. If writes depend on it, the other nodes "
        "take over.",
        "Check the disk of that directory. The node [recovers by "
        "itself](../operating/troubleshooting.md#a-stalled-disk) when the disk does.",
        "max by (stalled_node, directory) (comity_disk_stalled) > 0",
        disk_stalled,
        0,
        topic="disk",
    ),
    Rule(
        "disk-full-soon",
        "Less than 10% of a node's disk is free. A node with a full disk rejects writes.",
        "Free some space or enlarge the disk. `comity shards` lists the shards.",
        "comity_disk_free_bytes < comity_disk_bytes / 10",
        disk_full_soon,
        60,
        warns_first=True,
    ),
    Rule(
        "store-full",
        "An etcd store has reached its quota or its keyspace's `maxmemory`. It refuses puts and new leases.",
        _STORE_REMEDY,
        "max by (keyspace) (comity_store_full) > 0",
        partial(full_stores, True),
        0,
        topic="keyspaces",
    ),
    Rule(
        "store-full-soon",
        f"An etcd store takes {NEARLY_FULL_PERCENT}% of its quota or of its keyspace's `maxmemory`.",
        _STORE_REMEDY,
        f"max by (keyspace) (comity_store_used_share) >= {NEARLY_FULL_PERCENT / 100} "
        "unless max by (keyspace) (comity_store_full) > 0",
        partial(full_stores, False),
        is_warning=True,
    ),
    Rule(
        "certificate-ends",
        "A node's TLS certificate expires within 14 days or has expired. Peers and clients reject an "
        "expired certificate.",
        "Run `comity deploy renew`, or `comity certs renew` if you installed the nodes yourself. Nodes "
        "reload [certificates](../operating/tls.md) without a restart.",
        "comity_certificate_ends_seconds - time() < 14 * 86400",
        certificate_expiring,
        0,
        topic="tls",
    ),
    Rule(
        "open-access",
        "The nodes use TLS, but the user `default` can read or write all keys, or change users, without a "
        "password.",
        "Give your clients [their own users](../operating/access-control.md) and create an admin with "
        "`comity user add admin allkeys allchannels +@all --close-default`. If open access is "
        "intended, start the nodes with `--insecure`. With `--backend`, edit `users.acl` and restart.",
        "max(comity_open_access) > 0",
        open_access,
        0,
        topic="security",
    ),
    Rule(
        USERS_OUTDATED_ALERT,
        "A node has missed the deletion of a user, or another change that takes access away. It still admits "
        "that user to keyspaces that stay available in a partition.",
        "Reconnect the node, or keep it stopped until it can reach the others. The alert ends once the node "
        "has [caught up](../operating/access-control.md#when-changes-take-effect).",
        "max by (outdated_node) (comity_users_outdated) > 0",
        users_outdated,
        0,
        topic="security",
    ),
    Rule(
        "versions-differ",
        "The nodes run different versions of comity.",
        "Finish the [upgrade](../operating/upgrades.md) with `comity deploy upgrade`, or one node at a time "
        "by hand. `comity upgrade status` says whether you can still roll back.",
        "count(count by (version) (comity_build_info)) > 1",
        versions_differ,
        3600,
        topic="versions",
        is_warning=True,
        is_reminder=True,
    ),
    Rule(
        "upgrade-unfinalized",
        "All nodes have been upgraded, but the fixes and features that need the new cluster format are "
        "still off.",
        "`comity upgrade status` says what it waits for. If you need no rollback and nothing runs the "
        "earlier release, run `comity upgrade finalize`.",
        "min(comity_newest_format) > max(comity_cluster_format) and "
        "count(comity_newest_format) == count(up{job='comity'})",
        upgrade_unfinalized,
        DAY_S + 3600,  # Most upgrades finalize themselves before.
        topic="versions",
        is_warning=True,
        is_reminder=True,
    ),
    Rule(
        "promise-broken",
        "The consistency probe (`comity probe`) observed replies that violate a keyspace's guarantee.",
        "Keep the history file and inspect it with `comity check --html`. Please report it: the cause "
        "is a bug in comity, or a faulty disk or memory.",
        "min by (keyspace) (comity_promise_holds) == 0",
        guarantee_violated,
        0,
    ),
    Rule(
        "clocks-differ",
        "A node's system clock differs from the cluster time by more than 2 s. The node uses the time "
        "of the majority until its clock is correct.",
        "Check that `chronyd` or `systemd-timesyncd` is running on the node.",
        # A node reads its clock at some point during the scrape, so the scrape's duration is the error.
        f"abs({_CLOCK_OFFSET_EXPRESSION} - scalar(quantile(0.5, {_CLOCK_OFFSET_EXPRESSION}))) > "
        f"{MAX_CLOCK_SKEW_MS / 1000:g} + scalar(max(scrape_duration_seconds and comity_time_seconds))",
        clock_skew,
        30,
        topic="clocks",
        needs_leader=True,
    ),
    Rule(
        "setting-ineffective",
        "A setting has no effect in the replication mode of a keyspace.",
        "`KEYSPACE EXPLAIN` names the setting. Reset it, or change the keyspace to a mode that "
        "[supports the feature](features.md). If this is intended, add the alert to `comity-alerts-off`.",
        "max(comity_ineffective_settings) > 0",
        setting_ineffective,
        0,
        topic="settings",
        is_warning=True,
    ),
    Rule(
        "log-time-ahead",
        "The clock of a replicated log is more than 5 s ahead of the node clocks, because most clocks "
        "were ahead or are behind now. Its keys do not expire until the clocks catch up.",
        "Correct the clocks, then run [`comity fix-clock`](../operating/clocks.md).",
        "max by (keyspace) (comity_log_ahead_seconds) > 0",
        log_time_ahead,
        0,
        topic="clocks",
    ),
    Rule(
        "queue-full-soon",
        "A command queue is more than 80% full. A full queue rejects commands with `-TRYAGAIN`.",
        "Reduce the load, or [shard the keyspace](../operating/scaling.md) across more nodes.",
        f"comity_waiting_commands > on (instance) group_left () ({QUEUE_FULL_SHARE} * "
        "comity_waiting_commands_most)",
        queue_full_soon,
        5,
        needs_leader=True,
    ),
    Rule(
        "messages-lost",
        "Command batches time out and are resent. The network is losing messages, or a node is overloaded.",
        "Look for a slow node on the dashboard, and check the network between the machines.",
        f"rate(comity_resent_batches_total[{RATE_WINDOW}]) > {MAX_RESENT_BATCHES_PER_S}",
        messages_lost,
        30,
        needs_leader=True,
    ),
    Rule(
        "hot-shard",
        "One shard receives most of the commands on a node whose CPU is saturated.",
        "[Scale out](../operating/sizing.md#when-shards-help) with more nodes, shards and cluster clients.",
        f"{_SHARD_LOAD_EXPRESSION} > on (instance) group_left () "
        f"({HOT_SHARD_SHARE} * sum by (instance) ({_SHARD_LOAD_EXPRESSION})) "
        "and on (instance) (count by (instance) (comity_keyspace_commands_total) > 1) "
        f"and on (instance) ({_CPU_SHARE_EXPRESSION} > {BUSY})",
        hot_shard,
        60,
        needs_leader=True,
    ),
    Rule(
        "hot-key",
        "One key receives more than 25% of the commands on a node whose CPU is saturated.",
        "Find the key in the dashboard's Commands view. Use [client-side "
        "caching](../developing/caching.md), or spread the value over several keys.",
        f"comity_hottest_key_share > {HOT_KEY_SHARE} and on (instance) ({_CPU_SHARE_EXPRESSION} > {BUSY})",
        hot_key,
        60,
        needs_leader=True,
    ),
    Rule(
        "backup-old",
        "The latest complete recovery point is more than 30 s old.",
        "Run `comity backup status` for [the cause](../operating/backup.md#troubleshooting). Usually "
        "the backup process stopped, the target rejects writes, or a keyspace is unavailable.",
        # A node that does not know of the backup yet reports 0.
        f"min(comity_backup_age_seconds > 0) > {MAX_BACKUP_AGE_S}",
        backup_old,
        0,
        topic="backup",
    ),
    Rule(
        "standby-behind",
        f"A standby is more than {MAX_STANDBY_LAG_S} s behind its source.",
        "Check that its [follower](../operating/standby.md) runs and reaches the source.",
        # A node that has missed the follower's reports shows a larger lag.
        f"min(comity_standby_lag_seconds > 0) > {MAX_STANDBY_LAG_S}",
        standby_behind,
        warns_first=True,
    ),
    Rule(
        "backup-unverified",
        "The periodic test restore of the backup failed.",
        "Run `comity backup verify` for details. The backup takes new snapshots automatically, so "
        "later recovery points do not depend on the damaged data.",
        "max(comity_backup_unverified) > 0",
        backup_unverified,
        0,
        topic="backup",
    ),
    Rule(
        "backup-damaged",
        "An object of the latest recovery point was deleted or truncated, or the backup's key file is lost.",
        "Remove the [lifecycle rule or clean-up job](../operating/backup.md#troubleshooting), or put the key "
        "back. The backup replaces lost objects with new snapshots.",
        "max(comity_backup_damaged) > 0",
        backup_damaged,
        0,
        topic="backup",
    ),
    Rule(
        "backup-misses-node",
        "The backup runs, but does not reach a voting node. It may stop if another node fails.",
        "Open that node's Redis port to the backup's host, or correct its address with "
        "`comity member update`. If the backup's `--url` has an outdated address, restart the backup.",
        f"min_over_time(comity_backup_age_seconds{{job='comity'}}[{RATE_WINDOW}]) > {MAX_BACKUP_AGE_S} and "
        f"on () min(max_over_time(comity_backup_age_seconds[{RATE_WINDOW}]) > 0) < {MAX_BACKUP_AGE_S // 2}",
        backup_misses_nodes,
        topic="backup",
    ),
    Rule(
        "backup-locked-out",
        "The backup's login no longer works, so it loses each node to which it has to reconnect.",
        "Run `comity deploy install`, which repairs the login. If you installed the backup yourself, restart "
        "it with a password that works.",
        "max(comity_backup_locked_out) > 0",
        backup_locked_out,
        0,
        topic="backup",
    ),
    Rule(
        "backup-cleanup-failing",
        "The backup cannot delete or compact its old objects, so its target grows regardless of `--keep`.",
        "Remove the cause that is named, usually by letting the backup delete objects. It tries again within "
        "ten minutes. If you deny deletions on purpose, add the alert to `comity-alerts-off`.",
        "max(comity_backup_cleanup_failing) > 0",
        backup_cleanup_failing,
        60,
        topic="backup",
    ),
    Rule(
        "backup-outdated",
        "The backup process runs an older version than the nodes.",
        "Restart the backup process with the nodes' version.",
        "max(comity_backup_outdated) > 0",
        backup_outdated,
        topic="backup",
        is_warning=True,
        is_reminder=True,
    ),
    Rule(
        "scrub-overdue",
        "A node has not scrubbed all of its data within `comity-scrub-period`. The default period stretches "
        "while a scrub advances.",
        "Run `comity scrub`. If a scrub takes longer than the period, raise the period.",
        "comity_scrub_age_seconds > (comity_scrub_period_seconds > 0) unless comity_scrub_extended == 1",
        scrub_overdue,
        60,
        warns_first=True,
        topic="scrub",
    ),
    Rule(
        "replicas-differ",
        "The replicas of a shard differ, and no majority agrees. Nothing is repaired.",
        "Bring back any node that is absent. If the alert persists, [choose the correct "
        "data](../operating/scrubbing-and-repair.md#no-majority-agrees).",
        f"max(comity_scrub_findings{{kind='{NO_MAJORITY}'}}) > 0",
        partial(integrity_findings, NO_MAJORITY),
        0,
        topic="scrub",
    ),
    Rule(
        "repair-waiting",
        "A node has damaged data, and its repair cannot proceed.",
        "Remove [the cause](../operating/scrubbing-and-repair.md#a-repair-waits) that the alert names: free "
        "disk space, or bring back the other nodes. If they are healthy and it still waits, run `comity "
        "rebuild`. If they are lost, see [Disaster recovery](../operating/disaster-recovery.md).",
        f"max(comity_scrub_findings{{kind='{REPAIR_WAITS}'}}) > 0",
        partial(integrity_findings, REPAIR_WAITS),
        topic="scrub",
    ),
)
REMEDIES = {rule.name: re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", rule.remedy) for rule in RULES}
"""The remedy for each rule, as plain text without Markdown links."""


def remedies(in_container: bool) -> dict[str, str]:
    """Return the remedy for each rule, for nodes in containers or on hosts."""
    return REMEDIES | container_advice.REMEDIES if in_container else REMEDIES


def remedy_for(rule: str, subject: str, others: Mapping[str, str], in_container: bool = False) -> str:
    """Return the next step for a finding. `others` has the remedies of a node that may know more rules."""
    kind, _, name = subject.partition(" ")
    remedy = remedies(in_container).get(rule) or others.get(rule, "")
    return re.sub(r"\bNODE\b", name, remedy) if kind == "node" and name.isdecimal() else remedy


def parse_silences(text: str) -> dict[str, int]:
    """Parse silenced alerts, such as `slow-disk node-away@1798125000`, into names and end times.

    End times are Unix seconds, or 0 for no end. Invalid words are skipped, because a node of another version
    may have written them.
    """
    names = {rule.name for rule in RULES}
    found = {}
    for word in text.split():
        name, at, until_s = word.partition("@")
        timed = until_s.isdecimal() and len(until_s) < MAX_DIGITS
        if name in names and (timed or not at):
            found[name] = int(until_s or 0)
    return found
