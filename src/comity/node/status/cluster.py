"""Cluster-wide status for the dashboard and `comity top`, available from any node.

Peers are polled only on demand. A query triggers rate-limited status requests and is answered from the cached
responses, so the first answer is less complete than later ones.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import msgspec

from comity.formats.escaping import escape, escape_truncated
from comity.keyspaces import catalogue as definition
from comity.keyspaces import databases, migrations, progress
from comity.keyspaces.catalogue import Alert, Catalogue
from comity.node.clients.manager import ClientManager
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.local import Replica
from comity.node.groups.peers import Peers
from comity.node.groups.router import KeyRouter
from comity.node.runtime.alert_rules import USERS_OUTDATED_ALERT, VERDICT_MAX_AGE_S, parse_silences, remedies
from comity.node.runtime.context import NodeContext
from comity.node.runtime.event_log import EVENT_BUFFER_SIZE, is_routine
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.backup import Progress
from comity.node.runtime.messages.core import (
    Event,
    GroupSample,
    NodeSample,
    SlowCommand,
    StatusRequest,
    StoreSample,
    Verdict,
)
from comity.node.runtime.metrics import BUCKETS_NS, Histogram
from comity.node.status.absences import absence_of
from comity.node.status.etcd_fronts import fronts_by_keyspace
from comity.node.status.ineffective_settings import ineffective_settings
from comity.node.status.integrity import IntegrityReport
from comity.node.status.quorum import REMEDY, quorum_loss
from comity.node.status.readiness import Readiness
from comity.node.status.stores import sample_store
from comity.observe.absence import Absence
from comity.observe.availability import describe_refusals
from comity.observe.cluster_view import (
    ActiveAlert,
    ClusterView,
    Decision,
    KeyspaceView,
    NodeView,
    ShardView,
    split_alert_name,
)
from comity.observe.error_codes import by_known_code
from comity.observe.etcd_fronts import StoreFronts
from comity.observe.messages import message_of
from comity.observe.refusals import Refusal
from comity.observe.status import Addresses
from comity.placement import HASH, UNLABELLED, WHOLE, Shards
from comity.store.errors import EngineError
from comity.units import MILLISECOND_NS

POLL_INTERVAL_NS = 700 * MILLISECOND_NS
"""The minimum interval between status requests to the same peer."""
STATUS_TTL_NS = 30_000 * MILLISECOND_NS
"""A peer's cached status is ignored once it is this old."""
STATUS_OVERDUE_NS = 4_000 * MILLISECOND_NS
"""A peer counts as absent once it has left the status requests of this period unanswered."""
MAX_POLL_PAUSE_NS = 15_000 * MILLISECOND_NS
"""After a longer pause between requests, a missing answer to the earlier one no longer counts."""
MAX_EVENTS = 200
"""The maximum number of new events in one status response."""
MAX_SLOW_COMMANDS = 16
MAX_TRACED_REQUESTS = 20
MAX_COMMAND_CHARS = 200
"""Slow commands are truncated to this many characters."""
MAX_PROBE_VERDICTS = 1000
SAMPLED_KEYS = 256
"""The number of stored values, over all leaderless replicas, from which their key counts are estimated."""
KEY_COUNT_TTL_NS = 10_000 * MILLISECOND_NS
HISTOGRAM_LENGTH = len(BUCKETS_NS) + 2
"""The length of an encoded histogram: the sum, the buckets, and the overflow bucket."""


class Resources(msgspec.Struct, frozen=True):
    """The resource usage of the process and its disk, as measured by the I/O driver.

    `spent_ns` is the CPU time used, and `lacked_ns` the time spent runnable but waiting for a CPU.
    `certificate_ends_s` is the TLS certificate's expiry time in Unix seconds, or 0 without TLS.
    """

    spent_ns: int = 0
    lacked_ns: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0
    disk_free_bytes: int = 0
    certificate_ends_s: int = 0


@dataclass(eq=False)
class ClusterStatus:
    """Builds this node's status, and caches the statuses and events of its peers."""

    context: NodeContext
    version: str
    router: KeyRouter
    clients: ClientManager
    peers: Peers
    metadata: MetadataGroup
    health: Callable[[], tuple[bool, str]]
    """Returns whether this node is ready, and a message that explains its state."""
    resources: Callable[[], Resources]
    """Returns the resource usage of this process, as measured by the I/O driver."""
    backup: Callable[[], Progress | None]
    """Returns the status of the backup, or None if this node knows of none."""
    unrecorded_alerts: Callable[[], dict[str, Alert]]
    """Returns the alerts that this node knows of by itself, and that its catalogue may lack."""
    integrity: IntegrityReport
    readiness: Readiness
    verdicts: dict[str, Verdict] = field(default_factory=dict)
    """The latest result that the consistency probe (`comity probe`) reported for each keyspace."""
    _peer_statuses: dict[int, tuple[int, NodeSample]] = field(default_factory=dict)
    """The arrival time and content of each peer's latest status."""
    _events: deque[Event] = field(default_factory=lambda: deque(maxlen=2 * EVENT_BUFFER_SIZE))
    """The recent events of all nodes, in order of arrival."""
    _event_count: int = 0
    """The number of events collected since this node started. Clients use it as a cursor."""
    _newest_event: dict[int, int] = field(default_factory=dict)
    """The timestamp of the newest collected event of each node."""
    _polled_ns: dict[int, int] = field(default_factory=dict)
    _unanswered_ns: dict[int, int] = field(default_factory=dict)
    """When the first status request was sent that each peer has not answered."""
    _logged_silent: set[int] = field(default_factory=set)
    """The peers whose silence is in the event log, and whose return is not yet."""
    _key_counts: dict[int, tuple[int | None, bool]] = field(default_factory=dict)
    """The number of keys in each local replica, and whether it is exact. Counting reads the disk."""
    _keys_counted_ns: int = 0

    # -- this node

    def local_status(self, since: int = 0) -> NodeSample:
        """Return this node's status, including up to `MAX_EVENTS` of the newest events with a timestamp after
        `since`.
        """
        context, metrics, resources = self.context, self.context.metrics, self.resources()
        ready, health = self.health()
        return NodeSample(
            node=context.node,
            version=self.version,
            incarnation=context.incarnation,
            at_ms=context.system_ms,
            uptime_s=(context.now_ns - context.started_ns) // 1_000_000_000,
            ready=ready,
            health=health,
            clients=self.clients.count_applications(),
            linked=tuple(sorted(self.peers.up)),
            resent=metrics.resent_batches,
            errors=by_known_code(metrics.errors),
            failures=self.clients.failures.report(),
            handshake_errors=dict(self.clients.failures.handshake_errors),
            latency={
                name: _encode_histogram(each)
                for name, each in self.clients.stats.data_latency().items()
                if each.count
            },
            sync=_encode_histogram(metrics.sync),
            groups=self.group_statuses(),
            slow=tuple(self._slow_commands()),
            events=tuple(context.events.events_since(since)[-MAX_EVENTS:]),
            verdicts=tuple(self.verdicts.values()),
            backup=self.backup(),
            keys=self.integrity.with_large_keys(self.clients.sampler.hot_keys.report()),
            integrity=self.integrity.status(),
            requests=tuple(context.tracer.latest_request_spans(MAX_TRACED_REQUESTS)),
            admin=self.peers.config.admin,
            keeps_history=True,
            failing_tasks=context.events.failing_tasks.report(context.now_ns),
            refusals=describe_refusals(self.readiness.availability()),
            etcd_fronts=self.etcd_fronts(),
            **msgspec.structs.asdict(resources),
        )

    def group_statuses(self, recount: bool = False) -> tuple[GroupSample, ...]:
        """Return the status of each local replica. Without `recount`, key counts are up to
        `KEY_COUNT_TTL_NS` old.
        """
        replicas, now_ns = self.router.replicas, self.context.now_ns
        is_old = now_ns - self._keys_counted_ns >= KEY_COUNT_TTL_NS
        if recount or is_old or self._key_counts.keys() != replicas.keys():
            limit = max(10, SAMPLED_KEYS // max(1, sum(group.keyed for group in replicas.values())))
            self._key_counts = {number: _count_keys(group, limit) for number, group in replicas.items()}
            self._keys_counted_ns = now_ns
        stores = self.stores()
        return tuple(
            _group_status(group, *self._key_counts[number], stores.get(number))
            for number, group in replicas.items()
        )

    def stores(self) -> dict[int, StoreSample]:
        """Return the state of each etcd store that has a replica here, by group ID."""
        catalogue, replicas = self.metadata.catalogue, self.router.replicas.items()
        return {number: found for number, group in replicas if (found := sample_store(group, catalogue))}

    def etcd_fronts(self) -> dict[str, StoreFronts]:
        """Return the fronts of each etcd store that this node leads, by keyspace. Without memory or disk
        space, fronts still serve but cannot register, so nothing is known of them.
        """
        led = {
            each.keyspace for number, each in self.stores().items() if self.router.replicas[number].is_leader
        }
        states = self.readiness.availability() if led else {}
        full = {name for name, each in states.items() if each.cause in (Refusal.MAXMEMORY, Refusal.DISK)}
        return fronts_by_keyspace(self.router, self.metadata.catalogue, sorted(led - full))

    def _slow_commands(self) -> Iterable[SlowCommand]:
        # Separate limits keep comity's own commands from displacing those of applications.
        slow_log = self.clients.monitor.slow_log
        own = islice((slow for slow in slow_log if slow.sender), MAX_SLOW_COMMANDS)
        others = islice((slow for slow in slow_log if not slow.sender), MAX_SLOW_COMMANDS)
        for slow in sorted((*own, *others), key=lambda slow: -slow.number):
            words = escape_truncated(b" ".join(slow.words), MAX_COMMAND_CHARS)
            yield SlowCommand(slow.wall_s, slow.took_us, words, slow.address, slow.sender)

    def ineffective_settings(self) -> dict[str, list[str]]:
        """Return for each keyspace one sentence per setting that has no effect on it."""
        return ineffective_settings(self.context.settings, self.metadata.catalogue, self.router)

    def recorded_alerts(self) -> dict[str, Alert]:
        """Return the catalogue's active alerts. The record of a missed revocation outlasts a silence."""
        alerts, is_silenced = self.metadata.catalogue.alerts, USERS_OUTDATED_ALERT in self.silences()
        return {
            name: alert
            for name, alert in alerts.items()
            if not (is_silenced and name.startswith(USERS_OUTDATED_ALERT))
        }

    def silences(self) -> dict[str, int]:
        """Return the rules that are silenced now, each with the end in Unix seconds, or 0 for none."""
        return {
            name: until_s
            for name, until_s in parse_silences(self.context.settings.text("comity-alerts-off")).items()
            if not until_s or until_s > self.context.wall_ms // 1000
        }

    def recent_verdicts(self) -> dict[str, Verdict]:
        """Return the probe's results that are new enough for the `promise-broken` alert."""
        oldest_s = self.context.wall_ms / 1000 - VERDICT_MAX_AGE_S
        return {name: verdict for name, verdict in self.verdicts.items() if verdict.at_s > oldest_s}

    def record_verdict(self, verdict: Verdict) -> None:
        """Record a result of the consistency probe, and log an event if it shows a new violation."""
        if verdict.keyspace in self.verdicts or len(self.verdicts) < MAX_PROBE_VERDICTS:
            before = self.verdicts.get(verdict.keyspace)
            self.verdicts[verdict.keyspace] = verdict
            if not verdict.holds and (before is None or before.holds):
                self.context.log_event(
                    "promise broken",
                    keyspace=verdict.keyspace,
                    promised=verdict.level,
                    history=verdict.history,
                )

    # -- peers

    def poll_peers(self) -> None:
        """Request the status of each connected peer, at most once per `POLL_INTERVAL_NS`."""
        self.poll(self.peers.up)

    def poll(self, peers: Iterable[int]) -> None:
        """Request the status of these peers, at most once per `POLL_INTERVAL_NS`."""
        now_ns = self.context.now_ns
        for peer in peers:
            if (pause_ns := now_ns - self._polled_ns.get(peer, -POLL_INTERVAL_NS)) >= POLL_INTERVAL_NS:
                if peer not in self._unanswered_ns or pause_ns > MAX_POLL_PAUSE_NS:
                    self._unanswered_ns[peer] = now_ns
                self._polled_ns[peer] = now_ns
                request = StatusRequest(self._newest_event.get(peer, 0))
                self.context.send(peer, 0, messages.KIND_STATUS_REQUEST, messages.encode(request))
                self._log_silence(peer)

    def _is_overdue(self, peer: int) -> bool:
        """Return whether a peer has left requests on this connection unanswered for too long."""
        polled_ns = self._polled_ns.get(peer, 0)
        asked_ns = max(self._unanswered_ns.get(peer, polled_ns), self.peers.connected_since_ns.get(peer, 0))
        return polled_ns - asked_ns > STATUS_OVERDUE_NS

    def _log_silence(self, peer: int) -> None:
        """Log once that a connected peer has stopped answering. A frozen process closes no connection."""
        silence_ns = self.context.now_ns - self.peers.last_contact_ns.get(peer, 0)
        if peer not in self._logged_silent and silence_ns > STATUS_OVERDUE_NS and self._is_overdue(peer):
            self._logged_silent.add(peer)
            self.context.log_event("peer silent", peer=peer)

    def on_status_request(self, peer: int, number: int, request: StatusRequest) -> None:
        """Send this node's status to the peer that requested it."""
        status = self.local_status(request.since)
        self.context.send(peer, 0, messages.KIND_STATUS, messages.encode(status))

    def on_status(self, peer: int, number: int, status: NodeSample) -> None:
        """Validate and cache a peer's status."""
        if any(len(counts) != HISTOGRAM_LENGTH for counts in (status.sync, *status.latency.values())):
            raise msgspec.ValidationError("the latency histogram has different buckets")
        self._peer_statuses[peer] = (self.context.now_ns, status)
        self._unanswered_ns.pop(peer, None)
        if peer in self._logged_silent:
            self._logged_silent.remove(peer)
            self.context.log_event("peer answers again", peer=peer)
        self._collect_events(peer, status.events)

    def _collect_events(self, node: int, events: Iterable[Event]) -> None:
        """Append one node's events, given in timestamp order, skipping those already collected."""
        last = self._newest_event.get(node, 0)
        new = [event for event in events if event.at > last]
        if new:
            self._newest_event[node] = new[-1].at
            self._events += new
            self._event_count += len(new)

    def status_since(self, peer: int, since_ns: int) -> NodeSample | None:
        """Return a peer's latest status, unless it arrived before the monotonic time `since_ns`."""
        cached = self._peer_statuses.get(peer)
        return cached[1] if cached is not None and cached[0] >= since_ns else None

    def recent_statuses(self) -> dict[int, tuple[int, NodeSample]]:
        """Return the arrival time and status of each peer with a recent status, and this node's current
        status.
        """
        now_ns = self.context.now_ns
        found = {
            peer: cached for peer, cached in self._peer_statuses.items() if now_ns - cached[0] < STATUS_TTL_NS
        }
        return {
            **found,
            self.context.node: (now_ns, self.local_status(self._newest_event.get(self.context.node, 0))),
        }

    def absences(self) -> dict[int, Absence]:
        """Return why each member that is out of touch with this node is so."""
        found = {}
        for peer in sorted(self.peers.members - {self.context.node}):
            if absence := absence_of(peer, self.peers, self._is_overdue(peer)):
                found[peer] = absence
        return found

    def newest_formats(self) -> dict[int, int]:
        """Return the newest cluster format version that each node has announced."""
        return {node: formats.newest for node, formats in self.peers.formats_by_node.items()}

    # -- the cluster

    def to_json(self, since: int = 0) -> dict[str, Any]:
        """Poll the peers, and return the cached status of the whole cluster as JSON-compatible data.

        `since` is the event cursor, the field `heard` of an earlier result. Only events collected after it
        are included, in order of arrival.
        """
        self.poll_peers()
        now_ns, statuses = self.context.now_ns, self.recent_statuses()
        local = statuses[self.context.node][1]
        self._collect_events(local.node, local.events)
        new = self._event_count - since if since <= self._event_count else self._event_count
        catalogue, silences = self.metadata.catalogue, self.silences()
        unrecorded = {
            name: alert
            for name, alert in self.unrecorded_alerts().items()
            if split_alert_name(name)[0] not in silences
        }
        view = ClusterView(
            node=local.node,
            at_ms=self.context.system_ms,
            logs_ahead_ms={
                log.name: log.clock_lead_ms() for log in self.router.replicas.values() if log.clock_lead_ms()
            },
            nodes=[
                _node_view(node, Addresses(**addresses), catalogue, statuses.get(node), now_ns)
                for node, addresses in self.peers.addresses().items()
            ],
            absences={str(node): each for node, each in self.absences().items()},
            newest_formats={str(node): newest for node, newest in self.newest_formats().items()},
            edges_ns=BUCKETS_NS,
            leader=self.router.default.leader,
            availability=self.readiness.availability(),
            quorum_lost=quorum_loss(local.node, self.metadata.members, self.peers),
            quorum_remedy=REMEDY,
            version=catalogue.version,
            keyspaces=list(self._keyspaces(catalogue)),
            alerts=[
                ActiveAlert(name, alert.since_ms, alert.text)
                for name, alert in (unrecorded | self.recorded_alerts()).items()
            ],
            ineffective_settings=self.ineffective_settings(),
            remedies=remedies(self.peers.config.in_container),
            machine_id=self.peers.config.machine_id,
            in_container=self.peers.config.in_container,
            silences=silences,
            decisions=[Decision(at_ms, reason) for at_ms, reason in catalogue.decisions],
            events=[_event_json(event) for event in list(self._events)[-new:]] if new else [],
            heard=self._event_count,
        )
        reply: dict[str, Any] = msgspec.to_builtins(view)
        return reply

    def _keyspaces(self, catalogue: Catalogue) -> Iterable[KeyspaceView]:
        """Yield a description of each keyspace, including its shards and their lower bounds."""
        groups = {group.number: group for group in catalogue.keyspaces.values()}
        shard_maps, default = catalogue.shard_maps(), self.router.default
        for name in [
            definition.DEFAULT,
            *sorted(shard_maps.keys() - {*catalogue.dropped_with_keys, definition.DEFAULT}),
        ]:
            shards = shard_maps.get(name, Shards(WHOLE, (b"",), (default.number,)))
            first, migration = groups.get(shards.groups[0]), catalogue.migrations.get(name)
            yield KeyspaceView(
                name=name,
                database=databases.database_of(catalogue, name),
                replication=first.replication if first is not None else default.protocol.name,
                level=first.level if first is not None else default.level,
                state=migrations.state_of(catalogue, name),
                stage=migration.stage if migration is not None else "",
                trouble=progress.describe_cancellation(catalogue, name),
                partition=shards.partition,
                requested_shards=catalogue.requested_shards.get(name, 1),
                shards=[
                    self._shard(
                        number,
                        shard_start(shards, start) if shards.partition == HASH else escape(start),
                        groups.get(number),
                    )
                    for start, number in zip(shards.starts, shards.groups, strict=True)
                ],
            )
        for replica in self.router.byzantine_replicas.values():
            voters = replica.core.members.voters
            yield KeyspaceView(
                name=replica.name,
                database=0,
                replication=replica.protocol.name,
                level=replica.level,
                state="active",
                stage="",
                trouble=", ".join(
                    f"node {node} sent conflicting votes" for node in replica.core.block_store.double_votes
                ),
                partition=WHOLE,
                shards=[ShardView(replica.number, "", list(voters), len(voters))],
            )

    def _shard(self, number: int, start: int | str, spec: definition.GroupSpec | None) -> ShardView:
        """Describe a shard. A group without a `spec` is on the voters."""
        if spec is None:
            voters = self.router.default.core.members.voters
            return ShardView(number, start, list(voters), len(voters))
        copies = self.router.serving_handle(spec.number).guarantees.replication_factor
        is_ring = 0 < copies < min(len(spec.nodes), len(spec.view.nodes))
        return ShardView(number, start, list(spec.view.nodes), len(spec.nodes), copies if is_ring else None)


def _event_json(event: Event) -> dict[str, Any]:
    """Convert an event for JSON. The timestamp is a string, because it is too large for a
    JavaScript number.
    """
    return {
        "at": str(event.at),
        "message": message_of(event.name, event.fields),
        "routine": is_routine(event),
        **{name: getattr(event, name) for name in ("node", "level", "name", "fields")},
    }


def _node_view(
    node: int, at: Addresses, catalogue: Catalogue, cached: tuple[int, NodeSample] | None, now_ns: int
) -> NodeView:
    """Describe a member, with its cached sample but without the events of that."""
    age_ms = sight = None
    if cached is not None:
        age_ms, sight = (now_ns - cached[0]) // MILLISECOND_NS, msgspec.to_builtins(cached[1])
        del sight["events"]
    labels = catalogue.machines.get(node, UNLABELLED).labels
    return NodeView(
        node=node, redis=at.redis, peer=at.peer, admin=at.admin, age_ms=age_ms, sight=sight, labels=labels
    )


def _count_keys(group: Replica, limit: int) -> tuple[int | None, bool]:
    """Count a replica's keys. A failed disk must not prevent the status that reports it."""
    try:
        return group.count_keys(limit)
    except EngineError:
        return None, False


def _group_status(group: Replica, keys: int | None, is_exact: bool, store: StoreSample | None) -> GroupSample:
    """Return the status of a local replica."""
    status = group.status()
    return GroupSample(
        number=group.number,
        role=str(status.get("role", "")),
        leader=group.leader,
        lacks={int(node): peer["lag"] for node, peer in status.get("peers", {}).items() if peer.get("lag")},
        waiting=int(status.get("waiting_commands", 0)),
        bytes=group.size_bytes(),
        commands=group.submitted_commands - group.own_commands,
        trouble=group.health(),
        ahead_ms=group.clock_lead_ms(),
        keys=keys,
        keys_estimated=keys is not None and not is_exact,
        catching_up=status.get("catching_up", {}),
        stuck=status.get("stuck", {}),
        store=store,
    )


def _encode_histogram(histogram: Histogram) -> tuple[int, ...]:
    return (histogram.sum_ns, *histogram.buckets)


def shard_start(shards: Shards, start: bytes) -> int | str:
    """Return the lower bound of a shard for display: a hash slot or a key."""
    return int.from_bytes(start, "big") if shards.partition == HASH else start.decode(errors="replace")
