"""Measures this node for the history, from the counters that it keeps anyway."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from comity.keyspaces.catalogue import DEFAULT
from comity.node.runtime.context import NodeContext
from comity.node.runtime.event_log import is_routine
from comity.node.runtime.messages.history import Marker, Sample, Traffic
from comity.node.runtime.metrics import BUCKETS_NS
from comity.node.status.cluster import ClusterStatus
from comity.node.status.history.timeline import FINE_S, merge_markers
from comity.units import MILLISECOND_NS, SECOND_NS

LEADER_ROLES = frozenset({"leader", "primary", "head"})
MARKED_EVENTS = (
    *("alert", "promise broken", "gray failure", "quorum lost", "peer lost"),
    *("alert resolved", "peer silent", "peer answers again"),
    *("host started", "keyspace has no leader", "keyspace has a leader"),
    *("balanced", "divided anew", "move is over", "move given up", "format of the cluster"),
    *("disk full, reserve in use", "journal write failed", "state engine failed"),
)
"""The log events that the history keeps."""
MARKED_FIELDS = ("peer", "keyspace", "leader", "lost", "alert")
MAX_FIELD_CHARACTERS = 60


class Counts(NamedTuple):
    """The buckets of a latency histogram, and a number of error replies."""

    buckets: Sequence[int] = (0,) * (len(BUCKETS_NS) + 1)
    errors: int = 0

    def since(self, before: Counts) -> Counts:
        """Return the increase since an earlier reading, or since the counters were reset."""
        buckets = tuple(now - old for now, old in zip(self.buckets, before.buckets, strict=True))
        errors = self.errors - before.errors
        return Counts(buckets if min(buckets) >= 0 else self.buckets, errors if errors >= 0 else self.errors)

    def percentile_ms(self, share: float) -> float | None:
        """Return a quantile, interpolated within its bucket, or None if nothing was counted."""
        remaining, low_ns = share * sum(self.buckets), 0
        if not remaining:
            return None
        for edge_ns, count in zip(BUCKETS_NS, self.buckets, strict=False):
            if remaining <= count:
                return round((low_ns + (edge_ns - low_ns) * remaining / count) / MILLISECOND_NS, 2)
            remaining, low_ns = remaining - count, edge_ns
        return low_ns / MILLISECOND_NS

    def traffic(self, seconds: float) -> Traffic:
        """Return the rates and percentiles, if the counts cover this much time."""
        ops, errors = round(sum(self.buckets) / seconds, 2), round(self.errors / seconds, 2)
        return Traffic(ops, errors, self.percentile_ms(0.5), self.percentile_ms(0.99))


def _total(parts: Sequence[Counts]) -> Counts:
    columns = zip(Counts().buckets, *(each.buckets for each in parts), strict=True)
    return Counts([sum(column) for column in columns], sum(each.errors for each in parts))


class Sampler:
    """Turns the change in this node's counters since the previous sample into a `Sample`."""

    def __init__(self, context: NodeContext, cluster_status: ClusterStatus) -> None:
        self.context = context
        self.cluster_status = cluster_status
        self._sampled_ns: int | None = None
        self._cpu_ns = 0
        self._commands = self._fsyncs = Counts()
        self._groups: dict[int, Counts] = {}
        self._newest_event = 0

    def take(self, at_s: int) -> Sample:
        """Measure the time since the previous call, or since the node started."""
        context, metrics = self.context, self.context.metrics
        since_ns = context.started_ns if self._sampled_ns is None else self._sampled_ns
        seconds = max(context.now_ns - since_ns, MILLISECOND_NS) / SECOND_NS
        resources, groups = self.cluster_status.resources(), self.cluster_status.group_statuses(recount=True)
        latency = self.cluster_status.clients.stats.data_latency()
        buckets = _total([Counts(each.buckets) for each in latency.values()]).buckets
        ignored = self.cluster_status.clients.failures.handshake_errors.total()
        errors = max(0, sum(metrics.errors.values()) - ignored)
        commands, fsyncs = Counts(buckets, errors), Counts(tuple(metrics.sync.buckets))
        lag: dict[int, int] = {}
        for group in groups:
            for node, entries in group.lacks.items():
                lag[node] = max(lag.get(node, 0), entries)
        # The first reading of the CPU time includes the start of the process, before `started_ns`.
        cpu_percent = round(100 * (resources.spent_ns - self._cpu_ns) / SECOND_NS / seconds, 1)
        sample = Sample(
            at_s=at_s,
            span_s=FINE_S,
            traffic=commands.since(self._commands).traffic(seconds),
            fsync_p99_ms=fsyncs.since(self._fsyncs).percentile_ms(0.99),
            cpu_percent=None if self._sampled_ns is None else cpu_percent,
            memory_bytes=resources.memory_bytes,
            disk_free_bytes=resources.disk_free_bytes,
            data_bytes=sum(group.bytes for group in groups),
            keys=sum(group.keys or 0 for group in groups),
            clients=self.cluster_status.clients.count_applications(),
            leaders=sum(group.role in LEADER_ROLES for group in groups),
            lag=lag,
            keyspaces=self._keyspace_traffic(seconds),
            markers=merge_markers(self._new_markers()),
        )
        self._sampled_ns, self._cpu_ns = context.now_ns, resources.spent_ns
        self._commands, self._fsyncs = commands, fsyncs
        return sample

    def _keyspace_traffic(self, seconds: float) -> dict[str, Traffic]:
        specs = self.cluster_status.metadata.catalogue.keyspaces.values()
        names = {0: DEFAULT, **{spec.number: spec.keyspace for spec in specs}}
        before, metrics = self._groups, self.context.metrics
        self._groups = {
            number: Counts(tuple(each.buckets), each.failed) for number, each in metrics.groups.items()
        }
        for number, own in metrics.own_groups.items():
            self._groups[number] = self._groups[number].since(Counts(own.buckets, own.failed))
        changes: dict[str, list[Counts]] = defaultdict(list)
        for number, counts in self._groups.items():
            if number in names and counts != (old := before.get(number, Counts())):
                changes[names[number]].append(counts.since(old))
        return {name: _total(parts).traffic(seconds) for name, parts in changes.items()}

    def _new_markers(self) -> Iterable[Marker]:
        for event in self.context.events.events_since(self._newest_event):
            self._newest_event = event.at
            if event.name in MARKED_EVENTS and not is_routine(event):
                fields = {
                    name: str(event.fields[name])[:MAX_FIELD_CHARACTERS]
                    for name in MARKED_FIELDS
                    if name in event.fields
                }
                if event.name == "gray failure":
                    fields["peer"] = str(event.fields["node"])
                yield Marker(event.at // MILLISECOND_NS, event.name, fields)
