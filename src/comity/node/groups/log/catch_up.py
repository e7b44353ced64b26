"""The host's part in catching up: it stores a replica's backlog, and describes the progress."""

from __future__ import annotations

from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.local import LogReplicaBase
from comity.protocols.byzantine import ByzantineCore
from comity.replica.effects import BacklogRead, BacklogWrite
from comity.replica.logged.core import LoggedCore
from comity.replica.logged.progress import Progress
from comity.replica.logged.snapshots import MAX_BACKOFF_FACTOR
from comity.store.persistence.backlog import delete_blocks, read_blocks, write_blocks
from comity.units import MIB

MAX_UNAPPLIED_CHUNKS = 32
"""A follower delays its acknowledgements while its unapplied entries exceed this many snapshot chunks. A
backlog can arrive much faster than it is applied, and would otherwise pile up in memory.
"""

LARGE_SHARD_BYTES = 16 * MIB
"""From this size, a shard keeps a backlog for an absent follower. A smaller one is quickly sent whole."""


def limit_backlog(jobs: StorageJobs, core: LoggedCore, shard_bytes: int) -> None:
    """Let a core's backlog use what the other groups leave of the node's limit."""
    backlog = core.followers.backlog
    backlog.block_bytes = jobs.context.bounds.snapshot_chunk_bytes
    backlog.max_bytes = max(0, backlog.size_bytes + jobs.backlog_room_bytes()) if core.followers.peers else 0
    backlog.max_missed_bytes = shard_bytes if shard_bytes >= LARGE_SHARD_BYTES else 0


def queue_backlog_job(jobs: StorageJobs, group: LogReplicaBase, request: BacklogRead | BacklogWrite) -> None:
    """Queue a read or a write of the backlog. Jobs run in order, so a read sees all earlier writes."""
    core, found = group.core, list[bytes | None]()
    assert isinstance(core, LoggedCore | ByzantineCore)

    def run() -> None:
        if isinstance(request, BacklogRead):
            found[:] = read_blocks(jobs.engine, group.number, request.bases)
        else:
            delete_blocks(jobs.engine, group.number, request.deleted)
            write_blocks(jobs.engine, group.number, request.added)

    def then() -> None:
        if isinstance(request, BacklogRead):
            if isinstance(core, LoggedCore):
                core.followers.on_backlog_read(request, found)
            else:
                core.catch_up.on_backlog_read(jobs.context.now_ns, request, found)
            jobs.context.dirty_groups[group.key] = None

    jobs.add("backlog", run, then)


def sender_status(group: LogReplicaBase) -> dict[str, object]:
    """Return the status fields about the live followers that are sent a snapshot or the backlog."""
    core, now_ns = group.core, group.context.now_ns
    if not isinstance(core, LoggedCore):
        return {}
    followers, progress, stuck = core.followers, {}, {}
    for peer in followers.peers:
        if not followers.is_far_behind(peer) or now_ns - peer.last_contact_ns >= followers.silence_timeout_ns:
            continue
        text = f"{_mib(followers.backlog.bytes_after(peer.retain_after))} of backlog left"
        if peer.transfer is not None:
            sent = peer.transfer.acknowledged_bytes
            total = max(sent, group.machine.context.weight)
            text = f"{_mib(sent)} of a snapshot of about {_mib(total)} sent, {text}"
        progress[str(peer.node)] = text
        if reason := _stuck_reason(peer, now_ns):
            stuck[str(peer.node)] = reason
    return {
        "backlog_bytes": followers.backlog.size_bytes,
        "catching_up": progress,
        "stuck": stuck,
        "stuck_replicas": len(stuck),
    }


def _stuck_reason(peer: Progress, now_ns: int) -> str:
    if peer.was_outrun:
        return "its backlog outgrew the limit, so the transfer started again"
    if (transfer := peer.transfer) is None:
        return "writes arrive faster than it can copy them" if peer.pace.is_losing(now_ns) else ""
    return "it accepts no data" if transfer.retry_ns >= MAX_BACKOFF_FACTOR * transfer.min_retry_ns else ""


def receiver_health(group: LogReplicaBase) -> str:
    """Describe the snapshot that a replica is receiving, or return ""."""
    core = group.core
    if not isinstance(core, LoggedCore) or (partial := core.incoming.partial) is None:
        return ""
    # An entry of a later term means that another leader has continued from its log.
    if partial.index > core.log.commit and partial.sender_term >= core.log.last_term:
        return f"is catching up: {_mib(partial.received_bytes)} of a snapshot received"
    return ""


def _mib(size: int) -> str:
    return f"{size / MIB:,.1f} MiB"
