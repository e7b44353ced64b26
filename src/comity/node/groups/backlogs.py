"""Divides a node's disk space among the backlogs of its replicas, and stores them in the engine."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from comity.node.groups.local import LogReplicaBase, Replica
from comity.replica.logged.backlog import Backlog
from comity.store.persistence.backlog import has_records, read_summary, write_change
from comity.units import MIB

FREE_DISK_DIVISOR = 4
"""Backlogs take at most the disk space that is free without them, divided by this."""
LARGE_SHARD_BYTES = 16 * MIB
"""From this size, a shard always keeps a backlog. A smaller one is quickly sent whole."""


def _with_backlogs(groups: Iterable[Replica]) -> list[tuple[LogReplicaBase, Backlog]]:
    return [(group, backlog) for group in groups if group.has_log and (backlog := group.backlog)]


def _worthwhile_bytes(group: LogReplicaBase) -> int:
    """Return how much a replica may miss before a snapshot is the cheaper way."""
    shard_bytes = group.machine.context.weight
    return shard_bytes if shard_bytes >= LARGE_SHARD_BYTES else 0


def are_in_use(groups: Iterable[Replica]) -> bool:
    """Return whether any backlog has entries, or should have some."""
    return any(backlog.size_bytes or _worthwhile_bytes(group) for group, backlog in _with_backlogs(groups))


def room_bytes(groups: Collection[Replica], max_bytes: int, free_disk_bytes: int) -> int:
    """Return what the replicas that are catching up leave of the node's limit. It can be negative."""
    used = sum(group.core.stored_backlog_bytes() for group in groups)
    spare = sum(backlog.size_bytes - backlog.needed_bytes for _, backlog in _with_backlogs(groups))
    return min(max_bytes, (free_disk_bytes + used) // FREE_DISK_DIVISOR) - used + spare


def share(groups: Iterable[Replica], room: int) -> None:
    """Divide `room` by the shards' sizes, and delete the excess. A replica that catches up may take all."""
    pairs = _with_backlogs(groups)
    total = max(1, sum(_worthwhile_bytes(group) for group, _ in pairs))
    for group, backlog in pairs:
        needed, worthwhile, size = backlog.needed_bytes, _worthwhile_bytes(group), backlog.size_bytes
        backlog.max_bytes = max(0, needed + room)
        backlog.keep_bytes = min(worthwhile, backlog.max_bytes, needed + max(0, room) * worthwhile // total)
        backlog.trim()
        if backlog.size_bytes < size:
            group.context.dirty_groups[group.key] = None


def load(group: LogReplicaBase) -> None:
    """Give a new replica the backlog that it stored before the node restarted."""
    if backlog := group.backlog:
        engine = group.machine.engine
        backlog.block_bytes = backlog.block_bytes or group.context.bounds.snapshot_chunk_bytes
        if (summary := read_summary(engine, group.number)) or has_records(engine, group.number):
            backlog.recover(summary, group.machine.applied)


def begin_write(group: LogReplicaBase) -> Callable[[], None] | None:
    """Return the job that writes a backlog's changes, if there are any. It must be queued at once."""
    if not (backlog := group.backlog) or not (changes := backlog.take_changes()):
        return None

    def run() -> None:
        while changes:
            write_change(group.machine.engine, group.number, *changes[0])
            changes.popleft()

    return run


def begin_flush(groups: Iterable[Replica]) -> list[Callable[[], None]]:
    """Return the jobs that store the applied entries along with a flush of their effects.

    The sync that lets the WAL drop an entry then makes its copy durable too, so a crash leaves no gap.
    """
    writes = []
    for group, backlog in _with_backlogs(groups):
        if backlog.keep_bytes and not group.installing_snapshot:
            backlog.extend(group.machine.applied)
            if write := begin_write(group):
                writes.append(write)
                group.context.dirty_groups[group.key] = None
    return writes
