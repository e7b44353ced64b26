"""Decides for how long a node keeps its finished WAL segments, from what it knows about their readers.

Followers decide like leaders, because any of them may lead by the time that a reader returns.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from comity.node.groups import backlogs
from comity.node.groups.local import Replica
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages.backup import Progress
from comity.node.storage.kept_segments import KeepLimits
from comity.node.storage.wal import WriteAheadLog
from comity.replica import NEVER
from comity.units import MILLISECOND_NS, SECOND_NS

KEEP_MS = 5 * 60_000
"""How long a segment is kept while all readers are up to date, unless the segments outgrow the data."""
HOLD_MS = 60 * 60_000
"""How long it is kept while a reader is away or behind, whatever the size of the data."""
TRANSFER_HOLD_MS = 24 * 60 * 60_000
"""How long it is kept while this node sends to a replica. A transfer that takes longer starts again."""
GRACE_NS = 120 * SECOND_NS
"""How long a reader still counts as behind after its return. Only its sender sees it catch up."""
BACKUP_LAG_MS = 10_000
"""A backup is behind if its newest recovery point is older than this."""
BACKUP_MARGIN_MS = 15_000
"""With a backup, younger segments may outgrow the data, since its absence would not have been noticed yet."""
CLOCK_STEP_MS = 5000
"""The wall clock has been set if it has moved further than this against the monotonic clock."""


class Readers(NamedTuple):
    """The replicas, backups and exports that can request old entries from a node."""

    exist: bool = False
    """Whether there is another server, a backup or an export. Gateways do not count."""
    is_server_away: bool = False
    backup: Progress | None = None
    are_known: bool = True
    """False while the node is starting."""

    @property
    def are_behind(self) -> bool:
        """Whether one of them may be away or behind."""
        backup = self.backup
        is_backup_behind = backup is not None and (not backup.newest_ms or backup.age_ms > BACKUP_LAG_MS)
        return self.is_server_away or is_backup_behind or not self.are_known


@dataclass(eq=False)
class SegmentRetention:
    """Sets the limits of the kept segments, and of the backlogs that refer to them."""

    context: NodeContext
    wal: WriteAheadLog
    readers: Callable[[], Readers]
    _hold_until_ns: int = 0
    _clock_base_ms: int | None = None
    _clock_step_ms: int = 0
    """The monotonic time of the wall clock's last step, or of the start, before which it may have stepped."""

    def _is_age_known(self, age_ms: int) -> bool:
        """Return whether a segment that seems this old really is. One from before a step may be younger."""
        return self.context.now_ns // MILLISECOND_NS - self._clock_step_ms >= age_ms

    def _note_clock_step(self) -> None:
        now_ms = self.context.now_ns // MILLISECOND_NS
        before_ms, self._clock_base_ms = self._clock_base_ms, self.context.wall_ms - now_ms
        if before_ms is None or abs(self._clock_base_ms - before_ms) > CLOCK_STEP_MS:
            self._clock_step_ms = now_ms

    def update(self, groups: Iterable[Replica], room_bytes: int) -> None:
        """Fit the limits to the readers, the data and `room_bytes` of disk space. This deletes no file."""
        kept, now_ns = self.wal.kept, self.context.now_ns
        assert kept is not None
        pairs, readers = backlogs.in_segments(groups), self.readers()
        for group, backlog in pairs:
            backlog.max_bytes = room_bytes
            backlog.keep_bytes = min(room_bytes, backlogs.worthwhile_bytes(group))
            backlog.forget_segments(kept.deleted_before)
        is_sending = any(backlog.is_needed for _, backlog in pairs)
        is_awaited = readers.are_behind or is_sending
        if is_awaited and kept.files:
            self._hold_until_ns = now_ns + GRACE_NS
        holds = is_awaited or now_ns < self._hold_until_ns
        first_used = min((backlog.runs[0].segment for _, backlog in pairs if backlog.runs), default=NEVER)
        self._note_clock_step()
        max_age_ms = TRANSFER_HOLD_MS if is_sending else HOLD_MS if holds else KEEP_MS
        min_age_ms = BACKUP_MARGIN_MS if readers.backup else 0
        kept.limits = KeepLimits(
            now_ms=self.context.wall_ms,
            max_bytes=room_bytes if is_sending or readers.exist else 0,
            max_age_ms=max_age_ms if self._is_age_known(max_age_ms) else NEVER,
            useful_bytes=NEVER if holds else sum(group.machine.context.weight for group, _ in pairs),
            min_age_ms=min_age_ms if self._is_age_known(min_age_ms) else NEVER,
            first_sequence=0 if self.wal.untaken_groups() else first_used,  # They have yet to start.
        )
