"""The host's part in catching up: it stores a replica's backlog, and keeps a follower's queue bounded."""

from __future__ import annotations

from comity.formats.versions import WITH_BACKLOG
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.local import LogReplicaBase
from comity.replica.effects import BacklogRead, BacklogWrite
from comity.replica.logged.core import LoggedCore
from comity.store.persistence.backlog import delete_blocks, read_blocks, write_blocks

MAX_UNAPPLIED_CHUNKS = 32
"""A follower delays its acknowledgements while its unapplied entries exceed this many snapshot chunks. A
backlog can arrive much faster than it is applied, and would otherwise pile up in memory.
"""
FREE_DISK_DIVISOR = 4
"""Backlogs take at most the disk space that is free without them, divided by this."""


def limit_backlog(jobs: StorageJobs, core: LoggedCore) -> None:
    """Let a core's backlog use what the other groups leave of the node's limit."""
    backlog, context = core.followers.backlog, jobs.context
    backlog.block_bytes, backlog.max_bytes = context.bounds.snapshot_chunk_bytes, 0
    if context.format >= WITH_BACKLOG and core.followers.peers and not jobs.disk.write_rejection_reason:
        used = sum(group.backlog_bytes for group in jobs.replicas.values())
        limit = min(context.bounds.backlog_bytes, (jobs.free_disk_bytes() + used) // FREE_DISK_DIVISOR)
        backlog.max_bytes = max(0, limit - used + backlog.size_bytes)


def queue_backlog_job(jobs: StorageJobs, group: LogReplicaBase, request: BacklogRead | BacklogWrite) -> None:
    """Queue a read or a write of the backlog. Jobs run in order, so a read sees all earlier writes."""
    core, found = group.core, list[bytes | None]()
    assert isinstance(core, LoggedCore)

    def run() -> None:
        if isinstance(request, BacklogRead):
            found[:] = read_blocks(jobs.engine, group.number, request.bases)
        else:
            delete_blocks(jobs.engine, group.number, request.deleted)
            write_blocks(jobs.engine, group.number, request.added)

    def then() -> None:
        if isinstance(request, BacklogRead):
            core.followers.on_backlog_read(request, found)
            jobs.context.dirty_groups[group.key] = None

    jobs.add("backlog", run, then)
