"""The host's part in catching up: it reads a replica's backlog, and describes the progress."""

from collections.abc import Callable

from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.log.segment_scan import SegmentScan
from comity.protocols.byzantine import ByzantineCore
from comity.replica.effects import BacklogRead
from comity.replica.logged.backlog import Backlog, page_after
from comity.replica.logged.core import LoggedCore
from comity.replica.logged.log import Log
from comity.replica.logged.progress import Progress
from comity.replica.logged.segment_backlog import SegmentBacklog
from comity.replica.logged.snapshots import MAX_BACKOFF_FACTOR
from comity.store.persistence.backlog import read_blocks
from comity.units import MIB

MAX_UNAPPLIED_CHUNKS = 32
"""A follower delays its acknowledgements while its unapplied entries exceed this many snapshot chunks. A
backlog can arrive much faster than it is applied, and would otherwise pile up in memory.
"""


def read_page(
    jobs: StorageJobs, group: LogReplicaBase, after: int, max_bytes: int, done: Callable[[Log | None], None]
) -> None:
    """Read a part of the backlog that has the entry after `after`. `done` gets None if that is not stored."""
    if isinstance(group.backlog, SegmentBacklog):
        _scan_segments(jobs, group, after, max_bytes, done)
        return
    page = None

    def run() -> None:
        nonlocal page
        page = page_after(after, read_blocks(group.machine.engine, group.number, after, max_bytes))

    jobs.write_backlog(group)
    jobs.add("backlog", run, lambda: done(page))


def _scan_segments(
    jobs: StorageJobs, group: LogReplicaBase, after: int, max_bytes: int, done: Callable[[Log | None], None]
) -> None:
    backlog, kept = group.backlog, jobs.wal.kept
    assert isinstance(backlog, SegmentBacklog)
    assert kept is not None
    if (run := backlog.run_after(after)) is None:
        jobs.add("backlog", lambda: None, lambda: done(None))
        return
    scan = SegmentScan(jobs.segment_cache(), group.number, backlog, run, after, max_bytes)

    def then() -> None:
        if scan.page.entries:
            scan.leave_bookmarks()
            done(scan.page)
        elif scan.error:
            if run.segment >= kept.deleted_before:
                jobs.context.log_event("kept log is unreadable", group=group.name, reason=scan.error)
            backlog.forget_segments(run.segment + 1)
            done(None)
        else:
            jobs.add("backlog", scan.step, then)

    jobs.add("backlog", scan.step, then)


def read_for_follower(jobs: StorageJobs, group: LogReplicaBase, request: BacklogRead) -> None:
    """Read the page that a core has requested, and pass it to the core."""

    def done(page: Log | None) -> None:
        if isinstance(core := group.core, LoggedCore):
            core.followers.on_backlog_read(request, page)
        elif isinstance(core, ByzantineCore):
            core.catch_up.on_backlog_read(jobs.context.now_ns, request, page)
        jobs.context.wake(group.key)

    read_page(jobs, group, request.after, request.max_bytes, done)


def sender_status(jobs: StorageJobs, group: LogReplicaBase) -> dict[str, object]:
    """Return the status fields about the live followers that are sent a snapshot or the backlog."""
    core, now_ns = group.core, group.context.now_ns
    if not isinstance(core, LoggedCore):
        return {"backlog_bytes": core.stored_backlog_bytes()}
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
        "backlog_bytes": _stored_bytes(jobs, followers.backlog),
        "catching_up": progress,
        "snapshot_bytes_sent": {
            str(peer.node): peer.transfer.acknowledged_bytes for peer in followers.peers if peer.transfer
        },
        "stuck": stuck,
        "stuck_replicas": len(stuck),
    }


def _stored_bytes(jobs: StorageJobs, backlog: Backlog) -> int:
    """Return the size of the entries that are on disk only for the sake of the backlog."""
    if not isinstance(backlog, SegmentBacklog) or jobs.wal.kept is None:
        return backlog.size_bytes
    kept = range(jobs.wal.kept.deleted_before, jobs.wal.first_sequence)
    return sum(run.size_bytes for run in backlog.runs if run.segment in kept)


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
