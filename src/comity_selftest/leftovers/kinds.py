"""The kinds of state that a node must let go of, each with its retention and a way to find it.

The retentions are written here a second time on purpose. To add a kind, add a line to `KINDS`.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

from comity.node.commands.backup.session import BackupSession
from comity.node.groups.external.replica import ExternalGroup
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.log.replica import LogReplica
from comity.node.runtime.request_memory import Use
from comity.node.runtime.timers import TimerId
from comity.node.search.aggregate_commands import AggregateCommands
from comity.protocols.paxos import PaxosCore
from comity.replica import NEVER
from comity.simulator.runtime.process import Process
from comity_selftest.leftovers import sessions, stored
from comity_selftest.leftovers.stored import host_of

REQUEST_S = 0
"""The retention of what ends with its request or its connection."""
MINUTES_S = 6 * 60
"""This covers every retention of up to five minutes."""
HOURS_S = 3 * 3600
"""This covers every retention of up to two hours."""
DAY_S = 25 * 3600
"""This covers every retention of up to a day."""

Find = Callable[[Process], Iterable[object]]


class Kind(NamedTuple):
    """State of which `find` yields nothing once the cluster has been healthy and idle for `retention_s`."""

    name: str
    retention_s: int
    find: Find


def _fields(owners: Callable[[Process], Iterable[Any]], paths: str) -> Find:
    """Return a search for the attributes at `paths` that are not empty or zero."""
    getters = {path: attrgetter(path) for path in paths.split()}

    def find(process: Process) -> Iterator[str]:
        for owner in owners(process):
            for path, get in getters.items():
                if held := get(owner):
                    yield f"{path} of {getattr(owner, 'name', type(owner).__name__)}: {held!r:.200}"

    return find


def _node(paths: str) -> Find:
    return _fields(lambda process: [host_of(process)], paths)


def _each(path: str, paths: str, kind: type = object) -> Find:
    """Like `_node`, for the objects of a kind in the node's dictionary or tuple at `path`."""

    def owners(process: Process) -> list[Any]:
        found = attrgetter(path)(host_of(process))
        return [
            each for each in (found.values() if isinstance(found, dict) else found) if isinstance(each, kind)
        ]

    return _fields(owners, paths)


def _logs(paths: str) -> Find:
    return _fields(partial(stored.replicas, kind=LogReplica), paths)


def _keyed(paths: str) -> Find:
    return _fields(partial(stored.replicas, kind=KeyedReplica), paths)


def _backends(paths: str) -> Find:
    return _fields(partial(stored.replicas, kind=ExternalGroup), paths)


def _paxos(paths: str) -> Find:
    def cores(process: Process) -> list[Any]:
        found = [each.core for each in stored.replicas(process, KeyedReplica)]
        return [core for core in found if isinstance(core, PaxosCore)]

    return _fields(cores, paths)


def _backup_sessions(process: Process) -> list[BackupSession]:
    session = attrgetter("backup._backup_session")(host_of(process))
    return [] if session is None else [session]


def _request_memory(process: Process, ignored: Use | None = None) -> list[str]:
    counts = attrgetter("context.memory._counts")(host_of(process))
    return [f"{held()} bytes for {use.name}" for use, held in counts if held() and use is not ignored]


def _timers(names: str) -> Find:
    wanted = [TimerId[name] for name in names.split()]

    def find(process: Process) -> list[str]:
        timers = attrgetter("context.timers._timers")(host_of(process))
        return [each.name for each in wanted if each in timers and timers[each].deadline_ns < NEVER]

    return find


KINDS = (
    # Connections
    Kind("closed connections", REQUEST_S, _node(
        "clients.connections clients.by_client_id clients.monitor.monitors "
        "clients.rate_limiter._connections_by_host clients.pause.paused_connections "
        "clients.held_output._holds")),
    Kind("subscriptions", REQUEST_S, _node("pubsub.channels pubsub.patterns pubsub.shard_channels")),
    Kind("tracked keys", REQUEST_S, _node("tracking.tracking_connections tracking.readers_by_key")),
    Kind("waiters", REQUEST_S, _node(
        "blocked_clients.waiters blocked_clients._waiters_by_key blocked_clients._consumer_counts "
        "waits.waits feed_readers.readers")),
    Kind("other nodes' subscribers", MINUTES_S, _node("pubsub.source._receivers key_subscriptions.shards")),
    Kind("blocked keys", MINUTES_S, _logs("machine.blocked_keys")),
    Kind("blocked keys", MINUTES_S, _backends("awaited.keys")),
    # Requests
    Kind("pending requests", REQUEST_S, _node(
        "clients.parked.late._requests client_commands.queries._pending local_commands._sliced._waiting "
        "coordinator.revocable.unconfirmed coordinator.revocable._inquiries_ns "
        "pipelines._running scatter_gather._stoppable long_scripts._scripts "
        "context.task_callbacks context.disk_reads._waiting context.timeout_extension._waits "
        "blocked_clients.writes_in_flight recorder.repeats._queries")),
    Kind("pending reads", REQUEST_S, _logs(
        "reads.awaiting_round reads.awaiting_apply reads.cold.waiting machine._long_reads")),
    Kind("pending writes", REQUEST_S, _logs(
        "writes.inflight_batches writes.overdue writes.queue.closed_batches writes.queue.waiting_commands "
        "writes.proposer.inflight_batches writes.proposer.forwarded core_callbacks")),
    Kind("pending requests", REQUEST_S, _keyed(
        "pending_requests waiting_for_capacity cold.requests key_listings.walks")),
    Kind("pending requests", REQUEST_S, _paxos(
        "proposers.pending_operations reads.inflight reads.new_reads")),
    Kind("forwarded requests", REQUEST_S, _each("router.proxies", "requests pool._inflight pool.waiting")),
    Kind("forwarded requests", REQUEST_S, _each("factory.relay_queues._queues", "_inflight")),
    Kind("incomplete messages", MINUTES_S, _each("context.flow._incoming", "_messages")),
    Kind("reserved memory", REQUEST_S, partial(_request_memory, ignored=Use.AGGREGATIONS)),
    Kind("reserved memory", MINUTES_S, _request_memory),  # An idle search cursor keeps its rows.
    Kind("reserved memory", REQUEST_S, _node(
        "clients.input_room._holders clients.input_room.waiting clients.output_room._expected "
        "clients.output_room.waiting scatter_gather.early_replies._bytes")),
    Kind("pinned keys", REQUEST_S, _logs("machine.context.pinned")),
    Kind("timers", MINUTES_S, _timers(
        "SLICED_COMMANDS BLOCKED_CLIENTS WAITS CLIENT_QUERIES PARKED_CLIENTS LATE_REQUESTS INPUT_ROOM "
        "OUTPUT_ROOM PROXIED_REQUESTS LONG_SCRIPTS FEED_READERS SEARCHES WRITE_DRAIN")),
    # Request IDs and tickets
    Kind("old replies of request IDs", REQUEST_S, sessions.old_replies),
    Kind("sessions in a backend", DAY_S, stored.client_rows),
    Kind("replaced tickets", REQUEST_S, sessions.replaced_tickets),
    Kind("abandoned tickets", MINUTES_S, sessions.abandoned_tickets),
    # Transactions
    Kind("locks", REQUEST_S, _logs(
        "machine.context.txns.votes machine.context.txns._writers machine.context.txns._readers")),
    Kind("transactions", REQUEST_S, _node(
        "coordinator.core.transactions coordinator.core.requests coordinator._wait_queue.waiting "
        "coordinator._wait_queue._reserved_keys coordinator._batches_holding_locks coordinator.claims._own "
        "coordinator.claims._locking coordinator._wait_queue._unavailable_ns")),
    Kind("transactions", REQUEST_S, _each("speculator._queues", "in_flight incoming deferred")),
    # A peer's last claims have a fixed limit, and stay until this node's next transaction.
    Kind("claims and holds", MINUTES_S, _node(
        "coordinator.late_steps._steps long_scripts.statuses._script_holds "
        "long_scripts.statuses._transaction_holds long_scripts.statuses._read_holds "
        "write_holds._waiting key_count_router._paused")),
    Kind("outcomes of transactions", MINUTES_S, _logs(
        "machine.context.txns.outcomes machine.context.txns.replies machine.context.txns._reply_bytes")),
    # Migrations and dropped keyspaces
    Kind("migrations", MINUTES_S, _node(
        "metadata_group.catalogue.migrations metadata_group.catalogue.leftovers "
        "metadata_group.pending_changes reconciler.migration_workers.workers "
        "reconciler.dirty_key_feeds._sources router.migration_sources")),
    Kind("cursors of migrations", MINUTES_S, _logs(
        "machine.migration_cursors machine.context.rows.journals")),
    Kind("marks of migrations", MINUTES_S, stored.migration_marks),
    Kind("replicas of removed groups", MINUTES_S, stored.unlisted_replicas),
    Kind("records of removed groups", MINUTES_S, stored.groups_without_replica),
    Kind("rows of removed groups", MINUTES_S, stored.erased_namespaces),
    # Data
    Kind("expired keys", MINUTES_S, stored.expired_keys),
    Kind("entries of expired keys", MINUTES_S, stored.expiry_entries),
    Kind("expired rows", MINUTES_S, stored.expired_rows),
    Kind("rows of deleted collections", MINUTES_S, stored.collections_without_key),
    Kind("tombstones", MINUTES_S, _paxos("collector.tombstones")),
    Kind("search cursors", MINUTES_S, _each("command_modules", "cursors._open", AggregateCommands)),
    Kind("searches", REQUEST_S, _each("command_modules", "runner._runs", AggregateCommands)),
    Kind("events of change feeds", HOURS_S, stored.feed_records),
    # Snapshots, logs and the backup
    Kind("open snapshots", MINUTES_S, stored.open_snapshots),
    Kind("replaced or unfinished snapshots", MINUTES_S, stored.unused_generations),
    Kind("backlogs", HOURS_S, stored.backlog_records),
    Kind("log segments", HOURS_S, stored.old_segments),
    Kind("exports and pauses", MINUTES_S, _node(
        "backup._export_sessions backup._waiters backup.barrier._pauses exports._running")),
    Kind("snapshots of the backup", HOURS_S, _fields(_backup_sessions, "_snapshots _reads")),
)  # fmt: skip
