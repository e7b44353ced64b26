"""Keeps a backup target small: deletes what has expired, and compacts small segments into bundles.

Compaction copies segments byte for byte, so it keeps every recovery point and encrypts no data again. It
writes a bundle, reads it back, and only then deletes the segments. A crash in between leaves both copies, and
the next pass finishes the work. The small bundles that the spool writes to a slow target are merged in the
same way, but deleted only by the next pass: a reader may have listed them just before.
Any other bundle stays in place until it expires.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, groupby, pairwise

from comity.backup.archive import (
    Archive,
    expired_packs,
    is_intact,
    oldest_kept_point,
    restorable_points,
)
from comity.backup.errors import BackupError, DamageError
from comity.backup.format import DATA, BundleName, PackName, superseded
from comity.backup.point_ages import latest_times_ms
from comity.backup.point_order import RECOVERY_POINT_GAP_MS, in_order

INTERVAL_S = 600
"""The pause between passes, unless the retention period is shorter than two pauses."""
BUNDLE_SEGMENTS, BUNDLE_BYTES = 1000, 32 << 20
"""A bundle is full at this many segments or bytes."""
LARGE_SEGMENT_BYTES = 1 << 20
"""A segment of this size stays an object of its own: copying it would cost more than the object does."""
SMALL_BUNDLE_SEGMENTS = 100
"""A bundle of fewer segments is merged with its neighbours, unless it is as large as a large segment."""


def plan_bundles(
    loose: Mapping[PackName, int],
    snapshot_starts: Collection[tuple[str, int]],
    run: str,
    attached: Collection[PackName] = (),
) -> Iterator[list[PackName]]:
    """Yield the consecutive segments of each bundle that can be written now.

    `loose` has the sizes of the segments that are objects of their own, and `run` is the current run, whose
    last bundle waits until it is full. A bundle ends before each (run, number) of `snapshot_starts`, because
    that is where retention cuts. No bundle ends before a segment of `attached`.
    """
    batch: list[PackName] = []
    batch_bytes = 0
    for name, size in sorted(loose.items()):
        place, is_large = (name.run, name.number), size >= LARGE_SEGMENT_BYTES
        is_cut = is_large or place in snapshot_starts or _is_full(len(batch), batch_bytes)
        if batch and name not in attached and (is_cut or place != (batch[-1].run, batch[-1].number + 1)):
            yield batch
            batch, batch_bytes = [], 0
        if not is_large:
            batch.append(name)
            batch_bytes += size
    if batch and (batch[0].run < run or _is_full(len(batch), batch_bytes)):
        yield batch


def _is_full(segments: int, size_bytes: int) -> bool:
    return segments >= BUNDLE_SEGMENTS or size_bytes >= BUNDLE_BYTES


def _lies_within(bundle: BundleName, names: Sequence[PackName]) -> bool:
    return bundle.run == names[0].run and names[0].number <= bundle.first and bundle.last <= names[-1].number


def _is_worth_bundling(names: Sequence[PackName], bundles: Iterable[BundleName]) -> bool:
    """Return whether consecutive segments are several, and not yet together in a bundle of their run."""
    first, last = names[0].number, names[-1].number
    return first < last and not any(each.first <= first and last <= each.last for each in bundles)


def _summarize(names: Sequence[PackName]) -> list[PackName]:
    """Return the few segments of a bundle that decide what has expired: the last one, the first of each
    continuing process, the ends of each series of points that need the same segments, and those of each gap.
    """
    starts = {name.at_ms: name for name in reversed(names) if name.kind == DATA and name.at_ms}
    kept = {names[-1], *starts.values()}
    points = [name for name in names if name.kind != DATA]
    for _, group in groupby(points, lambda name: (name.first, name.kind)):
        series = list(group)
        kept |= {series[0], series[-1]}
    for earlier, later in pairwise(points):
        if not 0 <= later.at_ms - earlier.at_ms <= RECOVERY_POINT_GAP_MS:
            kept |= {earlier, later}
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
        self._small: dict[BundleName, dict[PackName, int]] = {}
        """The index of each small bundle."""

    def run_once(self, now_ms: int) -> str:
        """Make one pass, and return its first error or "". Retention comes first, because it frees the space
        that a new bundle needs.
        """
        errors = []
        try:
            self.expire(now_ms - 1000 * self.keep_s)
        except BackupError as error:
            errors.append(f"could not remove expired segments: {error}")
        try:
            self.compact()
        except BackupError as error:
            errors.append(f"could not compact segments: {error}")
        for text in errors:
            self.report(text)
        return errors[0] if errors else ""

    def _known_segments(self, loose: Iterable[PackName], bundles: Collection[BundleName]) -> list[PackName]:
        """Return the loose segments and the summaries of the bundles."""
        sizes, before = self.archive.bundle_sizes, self._summarized_sizes
        self._summaries = {
            each: summary
            for each, summary in self._summaries.items()
            if each in sizes and sizes[each] == before.get(each)
        }
        self._summarized_sizes = sizes
        self._small = {each: index for each, index in self._small.items() if each in self._summaries}
        with self.archive.runtime.pool() as pool:
            list(pool.map(self._read_index, [each for each in bundles if each not in self._summaries]))
        self._summaries = dict(sorted(self._summaries.items()))  # Threads finish in any order.
        return list(chain(loose, *self._summaries.values()))

    def _read_index(self, bundle: BundleName) -> None:
        with suppress(DamageError):
            index = self.archive.read_index(bundle)
            left = self.archive.surviving_segments(bundle, index)
            self._summaries[bundle] = _summarize(list(left)) if left else []
            is_small = len(index) < SMALL_BUNDLE_SEGMENTS and sum(index.values()) < LARGE_SEGMENT_BYTES
            if is_small and left == index:
                self._small[bundle] = index

    def _restorable(
        self, names: Sequence[PackName], loose: Mapping[PackName, int], is_old: Callable[[PackName], bool]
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
            oldest = oldest_kept_point(names, points, is_old)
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
        known = self._known_segments(loose, bundles)
        names = in_order(set(known) - superseded(known), self.archive.position_of)
        times_ms = latest_times_ms(names, horizon_ms + 1000 * self.keep_s)

        def is_old(point: PackName) -> bool:
            return times_ms[point] <= horizon_ms

        for name in expired_packs(names, is_old, self.run, self._restorable(names, loose, is_old)):
            last_expired[name.run] = max(name.number, last_expired.get(name.run, 0))
        old_bundles = [each for each in bundles if each.last <= last_expired.get(each.run, 0)]
        old_segments = [each for each in loose if each.number <= last_expired.get(each.run, 0)]
        if old_bundles or old_segments:
            self.archive.delete([*old_bundles, *old_segments])
            count = len(old_segments) + sum(each.last - each.first + 1 for each in old_bundles)
            self.report(f"removed {count:,} expired segments")

    def compact(self) -> None:
        """Move small segments and small bundles into larger bundles."""
        loose, bundles = self.archive.list_objects()
        known = self._known_segments(loose, bundles)
        late = superseded(chain(known, *self._small.values()))  # These stay as they are until they expire.
        loose = {name: size for name, size in loose.items() if name not in late}
        self._small = {each: index for each, index in self._small.items() if late.isdisjoint(index)}
        starts = {(name.run, name.first) for name in known if name not in late}
        by_place = {(name.run, name.number): name for name in loose}
        for bundle in bundles:  # An earlier pass may have stopped before it had deleted the originals.
            if left := [name for n in bundle.numbers if (name := by_place.get((bundle.run, n)))]:
                with suppress(DamageError):
                    for name in self._delete_copied(bundle, left):
                        loose.pop(name, None)
        self._delete_merged(bundles)
        bundled = {name: size for index in self._small.values() for name, size in index.items()}
        attached = {name for index in self._small.values() for name in sorted(index)[1:]}
        for batch in plan_bundles(loose | bundled, starts, self.run, attached):
            sources = [each for each in self._small if _lies_within(each, batch)]
            if _is_worth_bundling(batch, sources):
                self._bundle(batch, [name for name in batch if name in loose], sources)

    def _delete_merged(self, bundles: Sequence[BundleName]) -> None:
        """Delete the small bundles of which a larger one has intact copies."""
        for larger in bundles:
            inner = [
                each
                for each in self._small
                if each.run == larger.run
                and larger.first <= each.first <= each.last <= larger.last
                and each.numbers != larger.numbers
            ]
            copies = self._intact_copies(larger) if inner else {}
            if merged := [each for each in inner if self._small[each].keys() <= copies.keys()]:
                self.archive.delete_copied(merged, larger)
                for each in merged:
                    del self._small[each]

    def _bundle(
        self, names: Sequence[PackName], loose: Sequence[PackName], sources: Sequence[BundleName]
    ) -> None:
        """Copy consecutive segments, which are `loose` or in the bundles `sources`, into one bundle, and
        delete the loose ones. A corrupt segment stays, and splits the bundle.
        """
        fetched: dict[PackName, bytes] = {}
        with self.archive.runtime.pool() as pool:
            for copies in pool.map(self._intact_copies, [*loose, *sources]):
                fetched |= copies
        for intact, group in groupby(names, fetched.__contains__):
            series = list(group)
            if not intact:
                self.report(f"could not compact {self.archive.url}/{series[0]}: it is corrupt or missing")
            elif _is_worth_bundling(series, sources):
                bundle = self.archive.write_bundle({name: fetched[name] for name in series})
                copies = self.archive.read_bundle(bundle)
                if not all(is_intact(str(name), copies.get(name, b"")) for name in series):
                    raise DamageError(f"{self.archive.url}/{bundle} is corrupt: checksum mismatch")
                self.archive.delete([name for name in loose if name in copies])

    def _intact_copies(self, source: PackName | BundleName) -> dict[PackName, bytes]:
        """Fetch a segment or a bundle, and return the segments that are intact."""
        copies: dict[PackName, bytes] = {}
        if isinstance(source, PackName):
            copies = {source: self.archive.target.get(str(source)) or b""}
        else:
            with suppress(DamageError):
                copies = self.archive.read_bundle(source)
        return {name: data for name, data in copies.items() if is_intact(str(name), data)}

    def _delete_copied(self, bundle: BundleName, names: Iterable[PackName]) -> list[PackName]:
        """Read a bundle from the target, and delete and return the segments of which it has intact copies."""
        copies = self.archive.read_bundle(bundle)
        copied = [name for name in names if is_intact(str(name), copies.get(name, b""))]
        if copied:
            self.archive.delete_copied(copied, bundle)
        return copied
