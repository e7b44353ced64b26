"""Decides when a backup takes new snapshots. The schedule survives a restart.

A snapshot costs a copy of the data for a whole retention period. In return, later restores skip the log
before it, and that log can expire.
"""

import math
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from comity.backup.format import DATA, WHOLE, Chunk, Entries, KeyedValues, Pack, PackName
from comity.backup.restore_cost import LOAD_BYTES_PER_S, SEGMENT_S, RestoreCost, measure
from comity.backup.runtime import SYSTEM, Files
from comity.units import HOUR_S, MIB

USUAL_PAUSE_S = 6 * HOUR_S
EARLY_LOG_FACTOR, EARLY_LOG_BYTES = 4, 256 * MIB
"""Within the usual pause, the log must be this many times the snapshots, so that they add little to it."""
REPLAY_FACTOR, MIN_REPLAY_S = 2, 60
"""A log is slow if its replay takes this many times as long as loading the snapshots."""
SAVE_INTERVAL_S = 60


class SnapshotSchedule:
    """Takes snapshots every `interval_s`, or if that is 0, when they are worthwhile.

    `keep_s` is the retention period. The file `path` keeps the `RestoreCost`. Times are monotonic seconds.
    """

    def __init__(
        self,
        interval_s: int,
        keep_s: int,
        now_s: float,
        path: Path | None = None,
        files: Files = SYSTEM.files,
    ) -> None:
        self._files = files
        self._interval_s, self._keep_s, self._path = interval_s, keep_s, path
        self.urgent = False
        """Whether snapshots are due at once, even if the cluster is idle."""
        self.copied_bytes = 0
        """The size of the snapshots in progress. It falls when one starts again."""
        self._last_s = now_s
        self._cost = RestoreCost()
        self._is_copying = True
        self._incoming: Counter[int] = Counter()
        self._saved, self._next_save_s = b"", -math.inf

    def resume(self, sizes: Mapping[PackName, int], point: PackName, now_s: float, wall_ms: int) -> None:
        """Continue after the recovery point of an earlier process. `sizes` lists the segments of its run."""
        times_ms = (name.at_ms for name in sizes if name.kind != DATA and name.number >= point.first)
        self._last_s = now_s - max(0, wall_ms - min(times_ms, default=point.at_ms)) / 1000
        self._cost, self._is_copying = RestoreCost.from_listing(sizes, point), False
        with suppress(OSError, msgspec.MsgspecError):
            saved = msgspec.json.decode(self._files.read(self._path) if self._path else b"", type=RestoreCost)
            if (saved.run, saved.first) == (point.run, point.first):
                self._cost = saved

    def note(self, name: PackName, pack: Pack) -> None:
        """Count a finished segment."""
        cost, incoming = self._cost, self._incoming
        groups = pack.moment.groups if pack.moment else {}
        cost.add_log(0, SEGMENT_S)
        for piece in pack.pieces:
            group = piece.group
            if isinstance(piece, Chunk):
                incoming[group] = (incoming[group] if piece.cursor else 0) + len(piece.chunk.data)
            elif isinstance(piece, KeyedValues) and (
                self._is_copying or (group in groups and groups[group].base is None)
            ):
                incoming[group] += measure(piece)[0]
            elif isinstance(piece, Entries | KeyedValues):
                cost.add_log(*measure(piece))
        if name.kind == WHOLE and name.first > cost.first:
            sizes = {group: incoming[group] or cost.snapshot_bytes.get(group, 0) for group in groups}
            self._cost = RestoreCost(name.run, name.first, sizes)
            self._is_copying, self._next_save_s = False, -math.inf
            incoming.clear()
        self.copied_bytes = incoming.total()

    def take_if_due(self, now_s: float, *, changed: bool) -> bool:
        """Return True if snapshots should begin now. `changed` says that this process has copied changes
        since the last ones.
        """
        if changed and not self._cost.is_changed:
            self._cost.is_changed, self._next_save_s = True, now_s
        if now_s >= self._next_save_s:
            self._next_save_s = now_s + SAVE_INTERVAL_S
            self._save()
        if not self.urgent and now_s < self._last_s + self._pause_s():
            return False
        if not self._is_copying:
            self._incoming.clear()
        self.urgent, self._is_copying, self._last_s = False, True, now_s
        return True

    def _pause_s(self) -> float:
        """Return the time between the last snapshots and the next, for the log as it is now."""
        cost = self._cost
        if not cost.is_changed:  # The segments of the idle time must expire too.
            return max(self._interval_s or USUAL_PAUSE_S, self._keep_s)
        if self._interval_s:
            return self._interval_s
        if not self._is_copying:
            size_bytes = sum((Counter(cost.snapshot_bytes) | self._incoming).values())
            if cost.log_bytes >= max(EARLY_LOG_BYTES, EARLY_LOG_FACTOR * size_bytes):
                return 0
            is_slow = cost.replay_s >= max(MIN_REPLAY_S, REPLAY_FACTOR * size_bytes / LOAD_BYTES_PER_S)
            if is_slow or cost.log_bytes >= size_bytes:
                return USUAL_PAUSE_S
        # A lifecycle rule that deletes what is older than the retention period then spares the latest point.
        return max(USUAL_PAUSE_S, self._keep_s / 2)

    def _save(self) -> None:
        data = msgspec.json.encode(self._cost)
        if self._path is not None and self._cost.run and data != self._saved:
            with suppress(OSError):  # A restart then estimates the cost from the target.
                self._files.replace(self._path, data)
                self._saved = data
