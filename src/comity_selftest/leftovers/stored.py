"""Finds stored state that nothing needs. Each function reads the records, and not the node's own counts."""

from collections.abc import Iterator

from comity.node.groups.external import layout as backend_layout
from comity.node.groups.external.replica import ExternalGroup
from comity.node.groups.log.replica import LogReplica
from comity.node.host import Host
from comity.protocols.engine.contract import ERASED, VALUES, Row
from comity.simulator.runtime.process import Process
from comity.store.engines import layout
from comity.store.leaderless import registers
from comity.store.persistence import backlog
from comity.store.persistence.meta import decode_meta
from comity.store.values.records import decode_cell, split_record
from comity.store.values.value import Value

HOUR_MS = 3_600_000
SLACK_MS = 60_000
"""State is overdue this long after its time. The nodes' clocks differ, and they clean up periodically."""


def host_of(process: Process) -> Host:
    """Return the node of a running process."""
    assert process.host is not None
    return process.host


def replicas[T](process: Process, kind: type[T]) -> list[T]:
    """Return the node's replicas of a kind. One that has left its group is kept while the group exists."""
    host = host_of(process)
    groups = host.metadata_group.catalogue.keyspaces.values()
    left = {group.number for group in groups if process.number not in group.view.nodes}
    return [
        each for number, each in host.router.replicas.items() if number not in left and isinstance(each, kind)
    ]


def _overdue_ms(process: Process) -> int:
    """Return the Unix time before which everything has expired, by every node's clock."""
    everyone = process.environment.network.processes.values()
    hosts = [each.host for each in everyone if isinstance(each, Process) and each.host is not None]
    return min(host.context.wall_ms for host in hosts) - SLACK_MS


def _generations(process: Process) -> Iterator[tuple[int, int]]:
    """Yield each (group, generation) that has a record."""
    start, end = layout.ALL_GROUPS
    while record := next(process.engine.scan(start, end), None):
        yield layout.group_of(record[0]), layout.generation_of(record[0])
        start = layout.prefix_end(record[0][: layout.PREFIX_BYTES])


def _current_generation(process: Process, group: int) -> int:
    meta = process.engine.get(layout.meta_key(group))
    return layout.GENERATION_META if meta is None else decode_meta(meta, group).generation


def _family(process: Process, group: int, generation: int, family: int) -> dict[bytes, bytes]:
    start = layout.family_prefix(layout.generation_prefix(group, generation), family)
    return {key[len(start) :]: value for key, value in process.engine.scan(start, layout.prefix_end(start))}


def _current(process: Process, replica: LogReplica, family: int) -> dict[bytes, bytes]:
    return _family(process, replica.number, _current_generation(process, replica.number), family)


def unlisted_replicas(process: Process) -> list[str]:
    """Return the replicas of groups that the catalogue does not have."""
    host = host_of(process)
    listed = {group.number for group in host.metadata_group.catalogue.keyspaces.values()}
    listed.update(each.number for each in host.byzantine_replicas)
    configured = {keyspace.name for keyspace in host.config.keyspaces}
    return [
        each.name
        for number, each in host.router.replicas.items()
        if number not in listed and each.name not in configured
    ]


def groups_without_replica(process: Process) -> set[int]:
    """Return the groups that have records in the engine, but no replica on the node."""
    return {group for group, _ in _generations(process)} - host_of(process).router.replicas.keys()


def open_snapshots(process: Process) -> list[str]:
    """Return the groups that keep a view of the engine for a transfer. Checkpoints do not count."""
    logs = [each for each in replicas(process, LogReplica) if each not in host_of(process).byzantine_replicas]
    return [each.name for each in logs if each.machine.stats()["snapshot_views"]]


def unused_generations(process: Process) -> list[tuple[int, int]]:
    """Return the copies of a log's data that a snapshot has replaced, or that were never installed."""
    logs = {replica.number for replica in replicas(process, LogReplica)}
    return [
        (group, generation)
        for group, generation in _generations(process)
        if group in logs and generation not in (layout.GENERATION_META, _current_generation(process, group))
    ]


def expired_keys(process: Process) -> list[bytes]:
    """Return the overdue keys that the engine has for log replicas."""
    overdue_ms = _overdue_ms(process)
    return [
        place[layout.HASH_BYTES :]
        for replica in replicas(process, LogReplica)
        for place, record in _current(process, replica, layout.FAMILY_CELLS).items()
        if 0 < split_record(record)[1] < overdue_ms
    ]


def expiry_entries(process: Process) -> list[bytes]:
    """Return the overdue entries in the indexes of keys and fields that expire."""
    overdue_ms = _overdue_ms(process)
    return [
        place[8:]
        for replica in replicas(process, LogReplica)
        for family in (layout.FAMILY_EXPIRY, layout.FAMILY_FIELDS)
        for place in _current(process, replica, family)
        if int.from_bytes(place[:8]) < overdue_ms
    ]


def collections_without_key(process: Process) -> Iterator[tuple[str, int]]:
    """Yield the (group, collection) of rows to which no key refers, unless the group has an index."""
    for replica in replicas(process, LogReplica):
        owners = {int.from_bytes(place[:8]) for place in _current(process, replica, layout.FAMILY_ROWS)}
        if not owners or any(
            _current(process, replica, each) for each in (layout.FAMILY_ORDER, layout.FAMILY_SEARCH)
        ):
            continue
        for record in _current(process, replica, layout.FAMILY_CELLS).values():
            value = decode_cell(record, replica.machine.context.rows)[layout.VALUE]
            if isinstance(value, Value):
                owners.discard(value.rows.collection_id)
        yield from ((replica.name, owner) for owner in sorted(owners))


def backlog_records(process: Process) -> list[str]:
    """Return the groups that keep compacted entries in the engine, for a replica that is behind."""
    return [
        replica.name
        for replica in replicas(process, LogReplica)
        if any(backlog.read_blocks(process.engine, replica.number, 0, 1))
    ]


def feed_records(process: Process) -> list[str]:
    """Return the groups that have stored events of a change feed."""
    return [
        each.name
        for each in replicas(process, LogReplica)
        if any(_current(process, each, layout.FAMILY_FEED))
    ]


def old_segments(process: Process) -> list[int]:
    """Return the kept segments that are older than an hour, which is the limit while none is being sent."""
    oldest_ms = _overdue_ms(process) - HOUR_MS
    return [each.sequence for each in process.disk.store.list_kept() if each.kept_ms < oldest_ms]


def _backend_rows(process: Process) -> Iterator[Row]:
    for replica in replicas(process, ExternalGroup):
        yield from process.environment.backend_link.engine.rows.get(replica.core.space.name, {}).values()


def migration_marks(process: Process) -> list[bytes]:
    """Return the backend's rows that mark a key or client as changed during a migration."""
    start, end = backend_layout.ALL_MARKS
    return [row.place for row in _backend_rows(process) if start <= row.place < end]


def client_rows(process: Process) -> list[bytes]:
    """Return the backend's rows of request IDs, whatever expiry time they have."""
    return [row.place for row in _backend_rows(process) if row.place.startswith(backend_layout.CLIENTS)]


def expired_rows(process: Process) -> list[bytes]:
    """Return the backend's overdue rows of keys, watches and clients."""
    areas, overdue_ms = (VALUES, backend_layout.WATCHES, backend_layout.CLIENTS), _overdue_ms(process)
    return [
        row.place
        for row in _backend_rows(process)
        if row.place.startswith(areas) and 0 < registers.expires_ms(row.value) < overdue_ms
    ]


def erased_namespaces(process: Process) -> list[str]:
    """Return the backend's namespaces that have rows although they count as erased."""
    engine = process.environment.backend_link.engine
    return [name for name, rows in engine.rows.items() if rows and engine.fences.get(name) == ERASED]
