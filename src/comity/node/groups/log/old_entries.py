"""Reads the entries that a replica has applied, from its log in memory or from its backlog on disk."""

from collections.abc import Callable
from typing import NamedTuple

from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.log.catch_up import read_page
from comity.node.groups.log.segment_scan import scan_start
from comity.replica import Committed
from comity.replica.logged.core import LoggedCore
from comity.replica.logged.log import Log
from comity.replica.logged.segment_backlog import SegmentBacklog


class OldEntries(NamedTuple):
    """Consecutive applied entries, and the term of the entry before them."""

    previous_term: int
    entries: list[Committed]


def oldest_index(group: LogReplicaBase) -> int:
    """Return the index after which `read_entries` finds all applied entries."""
    return (
        group.core.followers.backlog.oldest if isinstance(group.core, LoggedCore) else group.machine.applied
    )


def place_in_wal(group: LogReplicaBase, after: int) -> int:
    """Return the WAL frame at which `read_entries` would start to search, or 0 if it need not."""
    backlog = group.backlog
    if isinstance(backlog, SegmentBacklog) and after < backlog.log.base and (run := backlog.run_after(after)):
        return scan_start(backlog, run, after).sequence
    return 0


def read_entries(
    jobs: StorageJobs,
    group: LogReplicaBase,
    after: int,
    max_bytes: int,
    done: Callable[[OldEntries | None], None],
) -> None:
    """Call `done`, now or in a later turn, with up to `max_bytes` of the applied entries after `after`, or
    with a single larger one. It gets None if the replica no longer has them, or has not applied `after`.
    """
    core, machine = group.core, group.machine

    def answer(log: Log | None) -> None:
        if log is None or group.installing_snapshot or not oldest_index(group) <= after < machine.applied:
            done(None)
            return
        found, _ = log.slice(after + 1, min(log.last, machine.applied), max_bytes)
        entries = [
            Committed(at, each.term, each.kind, each.payload) for at, each in enumerate(found, after + 1)
        ]
        done(OldEntries(log.term(after), entries))

    if after == machine.applied and not group.installing_snapshot:
        done(OldEntries(machine.applied_term, []))
    elif not isinstance(core, LoggedCore):
        done(None)
    elif oldest_index(group) <= after < core.log.base:
        read_page(jobs, group, after, max_bytes, answer)
    else:
        answer(core.log)
