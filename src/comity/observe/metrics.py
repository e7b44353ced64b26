"""Renders a node's Prometheus metrics on each scrape."""

import resource
from collections.abc import Iterable, Iterator
from copy import copy
from functools import cache
from typing import Any, Protocol

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from comity.observe.absence import CAUSES
from comity.observe.background_tasks import BACKGROUND_TASKS
from comity.observe.error_codes import ERROR_CODES, by_known_code
from comity.observe.integrity import IntegrityStatus
from comity.observe.refusals import Refusal
from comity.system.calls import peak_resident_bytes, resident_bytes
from comity.units import SECOND_NS

STALL_MEMORY_NS = 120 * SECOND_NS
"""How long a disk stall stays in the metrics, so that scrapes a minute apart see a brief one."""
SAMPLES_PER_PART = 256
"""Formatting this many samples takes a few milliseconds."""
LEADER_ROLES = frozenset({"leader", "primary", "head"})
"""The role names that protocols give to the replica that accepts writes."""


class _Histogram(Protocol):
    edges_ns: tuple[int, ...]
    buckets: list[int]
    sum_ns: int


def render(host: Any, frames_dropped: int = 0, links_refused: int = 0) -> str:
    """Return the metrics of a `comity.node.host.Host` in the Prometheus text format.

    `frames_dropped` and `links_refused` are counted by the I/O driver, not by the host.
    """
    return b"".join(render_parts(host, frames_dropped, links_refused)).decode()


def render_parts(host: Any, frames_dropped: int = 0, links_refused: int = 0) -> Iterator[bytes]:
    """Yield the text of `render` in parts. The host may change between them."""
    part, registry = _Part(), CollectorRegistry(auto_describe=False)
    registry.register(part)
    for family in _Collector(host, frames_dropped, links_refused).collect():
        part.family = copy(family)
        for start in range(0, len(family.samples) or 1, SAMPLES_PER_PART):
            part.family.samples = family.samples[start : start + SAMPLES_PER_PART]
            text = generate_latest(registry)
            yield text.split(b"\n", 2)[2] if start else text  # HELP and TYPE appear once.


def describe_metrics(host: Any) -> list[tuple[str, str, tuple[str, ...], str]]:
    """Describe each metric of a node, for the generated documentation."""
    return describe_families(_Collector(host).collect())


def describe_families(families: Iterable[Metric]) -> list[tuple[str, str, tuple[str, ...], str]]:
    """Return the name, type, labels and help text of each metric."""
    return [(each.name, each.type, vars(each)["_labelnames"], each.documentation) for each in families]


class _Part:
    family: Metric

    def collect(self) -> Iterable[Metric]:
        """Return the samples to format next."""
        return [self.family]


class _Collector:
    def __init__(self, host: Any, frames_dropped: int = 0, links_refused: int = 0) -> None:
        self.host = host
        self.frames_dropped = frames_dropped
        self.links_refused = links_refused

    def collect(self) -> Iterable[Metric]:
        """Yield the current value of every metric."""
        yield from self._request_metrics()
        yield from self._wal_metrics()
        yield from self._replica_metrics()
        yield from self._feed_metrics()
        yield from self._vector_metrics()
        yield from self._node_metrics()
        yield from self._data_safety_metrics()
        yield from self._load_metrics()
        yield from self._integrity_metrics()
        yield from self._etcd_front_metrics()

    def _request_metrics(self) -> Iterable[Metric]:
        metrics = self.host.metrics
        latency = HistogramMetricFamily(
            "comity_request_duration_seconds",
            "Command latency from arrival to reply.",
            labels=["command"],
        )
        for command, histogram in sorted(metrics.latency.items()):
            buckets, total = cumulative_buckets(histogram)
            latency.add_metric([command], buckets, total)
        yield latency
        yield from self._keyspace_metrics()
        calls = CounterMetricFamily("comity_commands", "Commands received.", labels=["command"])
        for route in self.host.admission.command_index.by_name.values():
            if route.calls:
                calls.add_metric([route.name], route.calls)
        yield calls
        errors = CounterMetricFamily(
            "comity_errors", "Error replies by error code. Codes of scripts count as ERR.", labels=["error"]
        )
        for prefix, count in sorted((dict.fromkeys(ERROR_CODES, 0) | by_known_code(metrics.errors)).items()):
            errors.add_metric([prefix], count)
        yield errors
        for name, text, value in (
            *metrics.counters(),
            (
                "peer_frames_dropped",
                "Outgoing peer frames dropped because the connection was down or full.",
                self.frames_dropped,
            ),
            (
                "spans_dropped",
                "Trace spans dropped before they reached a collector.",
                self.host.context.tracer.dropped,
            ),
            (
                "peer_links_refused",
                "Incoming peer connections rejected, for example from another cluster or an "
                "incompatible version.",
                self.links_refused,
            ),
        ):
            yield CounterMetricFamily(f"comity_{name}", text, value=value)

    def _keyspace_metrics(self) -> Iterable[Metric]:
        metrics = self.host.metrics
        by_keyspace = HistogramMetricFamily(
            "comity_keyspace_duration_seconds",
            "Command latency by keyspace or shard. Commands answered together count under the first.",
            labels=["keyspace"],
        )
        failures = CounterMetricFamily(
            "comity_keyspace_errors",
            "Error replies by keyspace. Commands rejected before routing count only in `comity_errors`.",
            labels=["keyspace"],
        )
        router = self.host.router
        failed = {group.name: 0 for group in (*router.replicas.values(), *router.proxies.values())}
        for number, histogram in metrics.groups.items():
            if handles := router.handles_of(number):
                buckets, total = cumulative_buckets(histogram)
                by_keyspace.add_metric([handles[0].name], buckets, total)
                failed[handles[0].name] = histogram.failed
        for name, count in failed.items():
            failures.add_metric([name], count)
        yield by_keyspace
        yield failures
        commands = CounterMetricFamily(
            "comity_keyspace_commands",
            "Commands submitted to this node's replica of a keyspace or shard.",
            labels=["keyspace"],
        )
        for name, group in self._named_replicas():
            commands.add_metric([name], group.submitted_commands)
        yield commands

    def _wal_metrics(self) -> Iterable[Metric]:
        host = self.host
        buckets, total = cumulative_buckets(host.metrics.sync)
        yield HistogramMetricFamily(
            "comity_journal_sync_seconds",
            "WAL append and fdatasync latency.",
            buckets=buckets,
            sum_value=total,
        )
        yield CounterMetricFamily(
            "comity_journal_frames", "Frames written to the WAL.", value=host.wal.frames_written
        )
        yield CounterMetricFamily(
            "comity_journal_bytes", "Bytes written to the WAL.", value=host.wal.bytes_written
        )
        yield GaugeMetricFamily(
            "comity_journal_segments", "WAL segments on disk.", value=host.wal.segment_count
        )

    def _replica_metrics(self) -> Iterable[Metric]:
        names = {
            "comity_raft_term": ("The current term.", "term"),
            "comity_raft_commit": ("The commit index.", "commit"),
            "comity_raft_last": ("The last log index.", "last"),
            "comity_applied": (
                "The applied index. The commit index minus this value is the apply lag.",
                "applied",
            ),
            "comity_durable": ("The applied index that is durable in the storage engine.", "durable"),
            "comity_backlog_bytes": ("Log entries kept on disk for replicas that catch up.", "backlog_bytes"),
            "comity_stuck_replicas": ("Followers that cannot finish catching up.", "stuck_replicas"),
            "comity_waiting_commands": ("Commands queued for batching.", "waiting_commands"),
        }
        statuses = {name: group.status() for name, group in self._named_replicas()}
        for metric, (text, field) in names.items():
            family = GaugeMetricFamily(metric, text, labels=["keyspace"])
            for name, status in statuses.items():
                family.add_metric([name], float(status.get(field, 0)))
            yield family
        served = GaugeMetricFamily(
            "comity_served", "1 if this node's replica reports no fault.", labels=["keyspace"]
        )
        for name, group in self._named_replicas():
            served.add_metric([name], float(not group.health()))
        yield served
        yield from self._availability_metrics()
        yield from self._store_metrics()
        text = "Always 1. It gives the database number of each keyspace label, for joins."
        databases = GaugeMetricFamily("comity_database", text, labels=["keyspace", "database"])
        router = self.host.router
        for number, group in {**router.proxies, **router.replicas}.items():
            databases.add_metric([group.name, str(router.database_of(number))], 1.0)
        yield databases
        text = "How far the log clock is ahead of this node's clock; 0 if at most 5 seconds."
        ahead = GaugeMetricFamily("comity_log_ahead_seconds", text, labels=["keyspace"])
        for name, group in self._named_replicas():
            ahead.add_metric([name], group.clock_lead_ms() / 1000)
        yield ahead
        leads = GaugeMetricFamily("comity_leads", "1 if this node is the leader.", labels=["keyspace"])
        for name, status in statuses.items():
            leads.add_metric([name], float(status.get("role") in LEADER_ROLES))
        yield leads
        statistics = GaugeMetricFamily(
            "comity_keyspace",
            "Protocol statistics from `KEYSPACE INFO`, such as `unreplicated_entries` (writes that an "
            "asynchronous primary could lose), `reads_clean` (chain), and `hints` and `tombstones` "
            "(quorum).",
            labels=["keyspace", "protocol", "what"],
        )
        for name, group in self._named_replicas():
            if group.uses_views:
                for what, value in _numeric_fields(statuses.get(name, {})):
                    statistics.add_metric([name, group.protocol.name, what], value)
        yield statistics

    def _store_metrics(self) -> Iterable[Metric]:
        text = "The share that an etcd store takes of its quota or of `maxmemory`, whichever is higher."
        used = GaugeMetricFamily("comity_store_used_share", text, labels=["keyspace"])
        full = GaugeMetricFamily("comity_store_full", "1 if an etcd store refuses puts.", labels=["keyspace"])
        stores = {each.keyspace: each for each in self.host.cluster_status.stores().values()}
        for name, store in stores.items():
            used.add_metric([name], store.tightest_limit[0])
            full.add_metric([name], float(store.is_full))
        return used, full

    def _availability_metrics(self) -> Iterable[Metric]:
        text = "1 if this node can {} every shard of the keyspace now."
        readable = GaugeMetricFamily("comity_keyspace_readable", text.format("read"), labels=["keyspace"])
        writable = GaugeMetricFamily("comity_keyspace_writable", text.format("write"), labels=["keyspace"])
        keyspaces, context = self.host.readiness.availability(), self.host.context
        for name, each in keyspaces.items():
            readable.add_metric([name], each.reads)
            writable.add_metric([name], each.writes)
        text = "Keyspaces that this node cannot write, by the main cause."
        refused = GaugeMetricFamily("comity_unwritable_keyspaces", text, labels=["cause"])
        causes = [each.cause for each in keyspaces.values() if not each.writes]
        for cause in Refusal:
            refused.add_metric([cause.value], causes.count(cause))
        tasks = GaugeMetricFamily(
            "comity_task_failing", "1 if a background task keeps failing.", labels=["task"]
        )
        failing = context.events.failing_tasks.report(context.now_ns)
        for task in BACKGROUND_TASKS:
            tasks.add_metric([task.name], task.name in failing)
        return readable, writable, refused, tasks

    def _feed_metrics(self) -> Iterable[Metric]:
        text = "Size of the events that a shard's change feed retains."
        size = GaugeMetricFamily("comity_changes_retained_bytes", text, labels=["keyspace"])
        text = "Age of the oldest retained event; 0 if there is none."
        age = GaugeMetricFamily("comity_changes_oldest_seconds", text, labels=["keyspace"])
        for replica in self.host.router.log_replicas():
            feed, wall_ms = replica.machine.feed, self.host.context.wall_ms
            if feed.settings.epoch and not replica.installing_snapshot:
                size.add_metric([replica.name], feed.retained_bytes)
                age.add_metric([replica.name], max(0, wall_ms - (feed.oldest_ms() or wall_ms)) / 1000)
        yield size
        yield age

    def _vector_metrics(self) -> Iterable[Metric]:
        cache = self.host.factory.vector_cache
        text = "Memory used by the vector cache."
        yield GaugeMetricFamily("comity_vector_cache_bytes", text, value=cache.used_bytes)
        text = "Vectors that large searches read from storage."
        yield CounterMetricFamily("comity_vector_cache_misses", text, value=cache.missed_vectors)

    def _integrity_metrics(self) -> Iterable[Metric]:
        status: IntegrityStatus = self.host.cluster_status.integrity.status()
        for name, text, value in (
            ("age_seconds", "Age of this node's oldest scrub result.", status.age_s),
            ("period_seconds", "The scrub period; 0 if scrubs run only on request.", status.period_s),
            ("running", "1 while a scrub runs on this node.", status.is_running),
            ("extended", "1 while an advancing scrub may outlast the default period.", status.is_extended),
        ):
            yield GaugeMetricFamily(f"comity_scrub_{name}", text, value=value)
        counts = status.counts_by_kind()
        text = f"Open findings known to this node: {', '.join(f'`{kind}`' for kind in counts)}."
        findings = GaugeMetricFamily("comity_scrub_findings", text, labels=["kind"])
        for kind, count in counts.items():
            findings.add_metric([kind], count)
        yield findings
        yield CounterMetricFamily("comity_repairs", "Completed repairs of this node.", value=status.repairs)

    def _etcd_front_metrics(self) -> Iterable[Metric]:
        text = "Fronts of an etcd store that are `serving` or `down`. Only the store's leader reports them."
        counts = GaugeMetricFamily("comity_etcd_fronts", text, labels=["keyspace", "state"])
        text = "1 if no front serves an etcd store, although one should run or the store has leases."
        unserved = GaugeMetricFamily("comity_etcd_store_unserved", text, labels=["keyspace"])
        for name, fronts in self.host.cluster_status.etcd_fronts().items():
            counts.add_metric([name, "serving"], len(fronts.serving))
            counts.add_metric([name, "down"], len(fronts.down))
            unserved.add_metric([name], fronts.is_stranded)
        return counts, unserved

    def _named_replicas(self) -> Iterable[tuple[str, Any]]:
        return [(group.name, group) for group in self.host.router.replicas.values()]

    def _node_metrics(self) -> Iterable[Metric]:
        host = self.host
        yield GaugeMetricFamily(
            "comity_connected_clients", "Open client connections.", value=len(host.clients.connections)
        )
        yield GaugeMetricFamily("comity_linked_peers", "Connected peers.", value=len(host.peers.up))
        text = f"Servers that are out of touch with this node: {', '.join(f'`{each}`' for each in CAUSES)}."
        absent = GaugeMetricFamily("comity_absent_peers", text, labels=["cause"])
        absences, gateways = host.cluster_status.absences(), host.metadata_group.gateways
        causes = [each.cause for node, each in absences.items() if node not in gateways]
        for cause in CAUSES:
            absent.add_metric([cause], causes.count(cause))
        yield absent
        text = "Gateways that are out of touch with this node."
        yield GaugeMetricFamily("comity_absent_gateways", text, value=len(absences) - len(causes))
        build = GaugeMetricFamily("comity_build_info", "1, with this node's release.", labels=["version"])
        build.add_metric([host.config.version], 1)
        yield build
        text = "The cluster format version in use."
        yield GaugeMetricFamily("comity_cluster_format", text, value=host.context.format)
        text = "The newest cluster format version that this node supports."
        yield GaugeMetricFamily("comity_newest_format", text, value=host.config.formats.newest)
        yield GaugeMetricFamily(
            "comity_quorum",
            "1 if this node can reach a majority of the metadata group's voters.",
            value=float(host.peers.has_quorum),
        )
        yield GaugeMetricFamily(
            "comity_ready", "1 if this node can serve every keyspace.", value=float(host.health()[0])
        )
        stalled = GaugeMetricFamily(
            "comity_disk_stalled",
            "1 for each node in the cluster whose disk has stalled in the last two minutes.",
            labels=["stalled_node", "directory"],
        )
        stalls = host.stalls.recent(STALL_MEMORY_NS)
        for node, stall in stalls.items():
            stalled.add_metric([str(node), stall.directory], 1)
        if host.context.node not in stalls:
            stalled.add_metric([str(host.context.node), host.stalls.directory], 0)
        yield stalled
        resources = host.cluster_status.resources()
        yield GaugeMetricFamily("comity_disk_bytes", "Size of the data disk.", value=resources.disk_bytes)
        yield GaugeMetricFamily(
            "comity_disk_free_bytes", "Free space on the data disk.", value=resources.disk_free_bytes
        )
        if resources.certificate_ends_s:
            yield GaugeMetricFamily(
                "comity_certificate_ends_seconds",
                "Expiry of this node's TLS certificate, in Unix seconds. Present only with `--secrets`.",
                value=resources.certificate_ends_s,
            )
        yield GaugeMetricFamily(
            "comity_time_seconds",
            "System time of this node, in Unix seconds.",
            value=host.context.system_ms / 1000,
        )
        yield GaugeMetricFamily(
            "comity_waiting_commands_most",
            "Limit on queued commands per keyspace on this node.",
            value=host.config.bounds.commands_waiting,
        )

    def _data_safety_metrics(self) -> Iterable[Metric]:
        host = self.host
        holds = GaugeMetricFamily(
            "comity_promise_holds",
            "0 if the consistency probe detected a violation in the last hour, otherwise 1. Present only if "
            "a probe has reported in that hour.",
            labels=["keyspace"],
        )
        for name, verdict in host.cluster_status.recent_verdicts().items():
            holds.add_metric([name], float(verdict.holds))
        yield holds
        backup = host.backup.health()
        yield GaugeMetricFamily(
            "comity_backup_age_seconds",
            "Age of the latest complete recovery point; 0 if no backup is configured.",
            value=backup.age_ms / 1000 if backup else 0,
        )
        yield GaugeMetricFamily(
            "comity_backup_unverified",
            "1 if the last backup verification failed.",
            value=bool(backup and backup.refuted),
        )
        yield GaugeMetricFamily(
            "comity_backup_damaged",
            "1 if the latest recovery point has lost an object or its key.",
            value=bool(backup and backup.damage),
        )
        yield GaugeMetricFamily(
            "comity_backup_outdated",
            "1 if the backup process runs an older version than this node.",
            value=bool(backup and backup.is_outdated),
        )
        text = "1 if the backup cannot delete or compact its old objects."
        is_failing = bool(backup and backup.cleanup_error)
        yield GaugeMetricFamily("comity_backup_cleanup_failing", text, value=is_failing)
        text = "1 if the nodes reject new logins of the running backup."
        yield GaugeMetricFamily("comity_backup_locked_out", text, value=bool(backup and backup.login_error))
        writes = host.access.gate.latest
        yield GaugeMetricFamily("comity_standby", "1 on a standby.", value=bool(writes.follower))
        yield GaugeMetricFamily(
            "comity_standby_lag_seconds",
            "How far a standby's data is behind its source; 0 on any other cluster.",
            value=writes.lag_ms(host.context.wall_ms) / 1000,
        )
        yield GaugeMetricFamily("comity_writes_blocked", "1 during a write block.", value=writes.is_blocked)
        yield GaugeMetricFamily(
            "comity_ineffective_settings",
            "Settings that have no effect in the replication mode of a keyspace, counted per keyspace.",
            value=sum(map(len, host.cluster_status.ineffective_settings().values())),
        )
        text = "1 if this node uses TLS without `--insecure`, but the user `default` needs no password."
        yield GaugeMetricFamily("comity_open_access", text, value=host.alerts.is_open())
        text = "1 for a member that has missed a change that takes access away from a user."
        outdated = GaugeMetricFamily("comity_users_outdated", text, labels=["outdated_node"])
        recorded = host.alerts.outdated_users()
        for node in sorted({host.config.node, *recorded}):
            outdated.add_metric([str(node)], node in recorded)
        yield outdated

    def _load_metrics(self) -> Iterable[Metric]:
        host = self.host
        yield GaugeMetricFamily(
            "comity_hottest_key_share",
            "Fraction of this node's commands that access its hottest key; 0 if no key is hot.",
            value=max((key.share for key in host.clients.sampler.hot_keys.report()), default=0.0),
        )
        yield CounterMetricFamily(
            "comity_processor_lacked_seconds",
            "Time this node was runnable but waiting for a CPU.",
            value=host.cluster_status.resources().lacked_ns / 1e9,
        )
        yield from process_metrics()


def _numeric_fields(status: dict[str, Any], prefix: str = "") -> Iterable[tuple[str, float]]:
    """Yield the numeric fields of a status, flattening one level of nested dicts."""
    for name, value in status.items():
        if isinstance(value, (int, float)):
            yield f"{prefix}{name}", float(value)
        elif isinstance(value, dict) and not prefix:
            yield from _numeric_fields(value, f"{name}_")


@cache
def _bucket_labels(edges_ns: tuple[int, ...]) -> list[str]:
    return [str(edge / 1e9) for edge in edges_ns]


def process_metrics() -> Iterator[Metric]:
    """Yield the CPU time and the memory of this process."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    yield CounterMetricFamily(
        "process_cpu_seconds", "User and system CPU time.", value=usage.ru_utime + usage.ru_stime
    )
    yield GaugeMetricFamily("process_resident_memory_bytes", "Resident memory.", value=resident_bytes())
    yield GaugeMetricFamily(
        "process_max_resident_memory_bytes", "Peak resident memory.", value=peak_resident_bytes()
    )


def cumulative_buckets(histogram: _Histogram) -> tuple[list[tuple[str, float]], float]:
    """Return a histogram's cumulative (upper bound, count) buckets and its sum, with times in seconds."""
    total = 0
    buckets = []
    for label, count in zip(_bucket_labels(histogram.edges_ns), histogram.buckets, strict=False):
        total += count
        buckets.append((label, float(total)))
    buckets.append(("+Inf", float(total + histogram.buckets[-1])))
    return buckets, histogram.sum_ns / 1e9
