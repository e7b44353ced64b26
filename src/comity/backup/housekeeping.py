"""Keeps a backup target small: deletes what has expired, and compacts small segments into bundles.

Compaction copies segments byte for byte, so it keeps every recovery point and encrypts no data again. It
writes a bundle, reads it back, and only then deletes the segments. A crash in between leaves both copies, and
the next pass finishes the work. A bundle is never merged with another, so it stays in place until it expires.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import chain, groupby

from comity.backup.archive import (
    PREFETCH_PACKS,
    Archive,
    expired_packs,
    is_intact,
    newest_recovery_point,
    restorable_points,
)
from comity.backup.errors import BackupError, DamageError
from comity.backup.format import DATA, WHOLE, BundleName, PackName

INTERVAL_S = 600
"""The pause between passes, unless the retention period is shorter than two pauses."""
BUNDLE_SEGMENTS, BUNDLE_BYTES = 1000, 32 << 20
"""A bundle is full at this many segments or bytes."""
LARGE_SEGMENT_BYTES = 1 << 20
"""A segment of this size stays an object of its own: copying it would cost more than the object does."""


def plan_bundles(
    loose: Mapping[PackName, int], snapshot_starts: Collection[tuple[str, int]], run: str
) -> Iterator[list[PackName]]:
    """Yield the consecutive segments of each bundle that can be written now.

    `loose` has the sizes of the segments that are objects of their own, and `run` is the current run, whose
    last bundle waits until it is full. A bundle ends before each (run, number) of `snapshot_starts`, because
    that is where retention cuts.
    """
    batch: list[PackName] = []
    batch_bytes = 0
    for name, size in sorted(loose.items()):
        place, is_large = (name.run, name.number), size >= LARGE_SEGMENT_BYTES
        if batch and (is_large or place != (batch[-1].run, batch[-1].number + 1) or place in snapshot_starts):
            yield batch
            batch, batch_bytes = [], 0
        if not is_large:
            batch.append(name)
            batch_bytes += size
        if len(batch) >= BUNDLE_SEGMENTS or batch_bytes >= BUNDLE_BYTES:
            yield batch
            batch, batch_bytes = [], 0
    if batch and batch[0].run < run:
        yield batch


def _summarize(names: Sequence[PackName]) -> list[PackName]:
    """Return the few segments of a bundle that decide what has expired: the last one, and the earliest and
    latest of each series of recovery points that need the same segments.
    """
    kept = {names[-1]}
    points = (name for name in names if name.kind != DATA)
    for _, series in groupby(points, lambda name: (name.first, name.kind)):
        by_time = sorted(series, key=lambda name: name.at_ms)
        kept |= {by_time[0], by_time[-1]}
    return sorted(kept)


class Housekeeper:
    """Applies retention and compaction to the target of the backup run `run`. `report` receives log lines."""

    def __init__(self, archive: Archive, run: str, keep_s: int, report: Callable[[str], None]) -> None:
        self.archive, self.run, self.keep_s, self.report = archive, run, keep_s, report
        self.interval_s = min(INTERVAL_S, keep_s / 2)
        self._summaries: dict[BundleName, list[PackName]] = {}
        """The result of `_summarize` for each readable bundle, so that a pass reads only new indexes."""
        self._summarized_sizes: dict[BundleName, int] = {}
        self._is_sound: dict[PackName, bool] = {}
        """Whether each loose segment that retention has read or found truncated is intact."""

    def run_once(self, now_ms: int, *, compact: bool = True) -> None:
        """Make one pass. Retention comes first, because it frees the space that a new bundle needs."""
        try:
            self.expire(now_ms - 1000 * self.keep_s)
        except BackupError as error:
            self.report(f"could not remove expired segments: {error}")
        try:
            if compact:
                self.compact()
        except BackupError as error:
            self.report(f"could not compact segments: {error}")

    def _known_segments(self, loose: Iterable[PackName], bundles: Collection[BundleName]) -> list[PackName]:
        """Return the loose segments and the summaries of the bundles."""
        sizes, before = self.archive.bundle_sizes, self._summarized_sizes
        self._summaries = {
            each: summary
            for each, summary in self._summaries.items()
            if each in sizes and sizes[each] == before.get(each)
        }
        self._summarized_sizes = sizes
        for bundle in bundles:
            if bundle not in self._summaries:
                with suppress(DamageError):
                    left = self.archive.surviving_segments(bundle, self.archive.read_index(bundle))
                    self._summaries[bundle] = _summarize(list(left)) if left else []
        return list(chain(loose, *self._summaries.values()))

    def _restorable(
        self, names: Sequence[PackName], loose: Mapping[PackName, int], horizon_ms: int
    ) -> set[PackName]:
        """Return the recovery points that retention may rely on.

        Only this run knows how large its segments should be. While it has no restorable point, the segments
        of the earlier run's point that would replace all older ones are read.
        """
        stored = self.archive.stored_sizes
        sound = self._is_sound = {name: each for name, each in self._is_sound.items() if name in loose}
        sound |= {name: False for name, size in loose.items() if stored.get(name, size) != size}
        bundled = [(each.run, each.first, kept[-1].number) for each, kept in self._summaries.items() if kept]
        while True:
            present = [(name.run, name.number, name.number) for name in loose if sound.get(name, True)]
            points = restorable_points(names, present + bundled)
            oldest = newest_recovery_point(sorted(points), horizon_ms, WHOLE)
            if oldest is None or any(name.run == self.run for name in points):
                return points
            numbers = range(oldest.first, oldest.number + 1)
            unread = [each for each in loose.keys() - sound.keys() if each.run == oldest.run]
            if not (unread := [each for each in unread if each.number in numbers]):
                return points
            corrupt = set(self.archive.find_corrupt(unread))
            sound |= {name: name not in corrupt for name in unread}

    def expire(self, horizon_ms: int) -> None:
        """Delete the objects that no restore to a time from `horizon_ms` on needs."""
        loose, bundles = self.archive.list_objects()
        last_expired: dict[str, int] = {}
        names = self._known_segments(loose, bundles)
        for name in expired_packs(names, horizon_ms, self.run, self._restorable(names, loose, horizon_ms)):
            last_expired[name.run] = max(name.number, last_expired.get(name.run, 0))
        old_bundles = [each for each in bundles if each.last <= last_expired.get(each.run, 0)]
        old_segments = [each for each in loose if each.number <= last_expired.get(each.run, 0)]
        if old_bundles or old_segments:
            self.archive.delete([*old_bundles, *old_segments])
            count = len(old_segments) + sum(each.last - each.first + 1 for each in old_bundles)
            self.report(f"removed {count:,} expired segments")

    def compact(self) -> None:
        """Move small segments into bundles."""
        loose, bundles = self.archive.list_objects()
        starts = {(name.run, name.first) for name in self._known_segments(loose, bundles)}
        by_place = {(name.run, name.number): name for name in loose}
        for bundle in bundles:  # An earlier pass may have stopped before it had deleted the originals.
            if left := [name for n in bundle.numbers if (name := by_place.get((bundle.run, n)))]:
                with suppress(DamageError):
                    for name in self._delete_copied(bundle, left):
                        loose.pop(name, None)
        for batch in plan_bundles(loose, starts, self.run):
            if len(batch) > 1:
                self._bundle(batch)

    def _bundle(self, names: Sequence[PackName]) -> None:
        """Replace consecutive segments with a bundle. A corrupt segment stays, and splits the bundle."""
        target = self.archive.target

        def fetch(part: Sequence[PackName]) -> list[tuple[PackName, bytes]]:
            return [(name, target.get(str(name)) or b"") for name in part]

        with ThreadPoolExecutor(PREFETCH_PACKS) as pool:
            parts = [names[start::PREFETCH_PACKS] for start in range(PREFETCH_PACKS)]
            fetched = sorted(chain.from_iterable(pool.map(fetch, parts)))
        for intact, series in groupby(fetched, lambda each: is_intact(str(each[0]), each[1])):
            segments = dict(series)
            if not intact:
                self.report(f"could not compact {self.archive.url}/{min(segments)}: it is corrupt or missing")
            elif len(segments) > 1:
                bundle = self.archive.write_bundle(segments)
                if len(self._delete_copied(bundle, segments)) < len(segments):
                    raise DamageError(f"{self.archive.url}/{bundle} is corrupt: checksum mismatch")

    def _delete_copied(self, bundle: BundleName, names: Iterable[PackName]) -> list[PackName]:
        """Read a bundle from the target, and delete and return the segments of which it has intact copies."""
        copies = self.archive.read_bundle(bundle)
        copied = [name for name in names if is_intact(str(name), copies.get(name, b""))]
        if copied:
            self.archive.delete(copied)
        return copied
