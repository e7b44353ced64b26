"""Receives the new segments of a backup from its target. It needs no node of the cluster."""

import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from comity.backup.archive import Archive
from comity.backup.errors import BackupError, DamageError, TargetError
from comity.backup.format import WHOLE, BundleName, PackName, superseded
from comity.backup.later_writes import find_later_writes
from comity.backup.point_order import in_order, newest_recovery_point
from comity.backup.transfer_pool import TransferPool
from comity.ops.follow.segments.inbox import Inbox
from comity.replica import NEVER

POLL_INTERVAL_S = 0.25
HURRIED_POLL_INTERVAL_S, HURRY_S = 0.05, 5.0
"""The pause between polls during a cutover, and for how long it applies."""
SILENCE_S = 10.0
NO_NEW_POINTS = (
    "the backup has no new recovery point: it has stopped, or is idle and runs without --for-standby"
)


class TargetOrigin:
    """Follows the newest complete recovery point of a backup, through all runs of the backup process.

    `backup_clock_ms` returns a time that the clock of that process has not passed yet. The default is this
    machine's time.
    """

    def __init__(self, archive: Archive, backup_clock_ms: Callable[[], int] | None = None) -> None:
        self.problem = ""
        self._archive = archive
        self._backup_clock_ms = backup_clock_ms or (lambda: time.time_ns() // 1_000_000 + 1)
        self._hurry_until_s, self._delivered_s = 0.0, time.monotonic()
        self._delivered: PackName | None = None
        self._passed: set[PackName] = set()
        """The segments of earlier runs. They are no news if the latest run is lost or unreadable."""
        self._received: PackName | None = None
        """The last segment that was put into the inbox."""
        self._run_suffix = ""
        """Makes the inbox see a new run once a segment in it has been superseded."""
        self._newest_in_bundle: dict[BundleName, PackName | None] = {}
        self._is_closed = False

    def receive(self, inbox: Inbox) -> float:
        """Deliver the newest complete recovery point if it is new, and return the pause in seconds."""
        try:
            self._deliver_newest(inbox)
        except (TargetError, DamageError) as error:  # A listing can miss a segment during compaction.
            self.problem = str(error)
        return HURRIED_POLL_INTERVAL_S if time.monotonic() < self._hurry_until_s else POLL_INTERVAL_S

    def _deliver_newest(self, inbox: Inbox) -> None:
        archive = self._archive
        loose, bundles = archive.list_objects()
        listed = [*loose, *self._newest_bundled(bundles)]
        late = superseded([*listed, *filter(None, [self._received])])
        if self._received in late:
            self._received, self._delivered, self._run_suffix = None, None, self._run_suffix + "_"
        last, points = self._delivered, [name for name in listed if name not in late]
        if last is not None and any(name.run == last.run for name in points):
            points.append(last)  # The listing may have missed it.
        newest = self._newest(points)
        if newest is None or newest == last or newest in self._passed:
            silence = NO_NEW_POINTS if time.monotonic() > self._delivered_s + SILENCE_S else ""
            self.problem = silence if last else "the backup has no complete recovery point yet"
            return
        run, number = (self._received.run, self._received.number) if self._received else ("", 0)
        if run != newest.run or number + 1 < newest.first:  # The point does not build on what has arrived.
            inbox.discard_undelivered()
            number = newest.first - 1
        number = min(number, newest.number - 1)
        names = list(loose)
        unread = [each for each in bundles if each.run == newest.run and each.last > number]
        with TransferPool() as pool:
            for index in pool.map(archive.read_index, unread):
                names += index
        needed = archive.packs_needed(set(names) - superseded(names), newest, number + 1)
        for name, pack in zip(needed, archive.read_packs(needed), strict=True):
            if self._is_closed:
                return
            inbox.add(name._replace(run=name.run + self._run_suffix), pack)
            self._received = name
        if pack.moment is None:
            raise BackupError(f"{archive.url}/{newest} contains no recovery point")
        inbox.deliver(newest._replace(run=newest.run + self._run_suffix), pack.moment)
        self._passed = {name for name in points if name.run != newest.run}
        self._delivered, self._delivered_s, self.problem = newest, time.monotonic(), ""

    def _newest(self, names: Iterable[PackName]) -> PackName | None:
        return newest_recovery_point(in_order(names, self._archive.position_of), NEVER, WHOLE)

    def _newest_bundled(self, bundles: Sequence[BundleName]) -> list[PackName]:
        """Return the last complete recovery point that each run has in a bundle, reading few indexes."""
        known, self._newest_in_bundle = self._newest_in_bundle, {}
        found: dict[str, PackName] = {}
        for bundle in reversed(bundles):
            if bundle.run in found:
                continue
            try:
                name = known[bundle] if bundle in known else self._newest(self._archive.read_index(bundle))
            except DamageError:  # It is reported if a recovery point needs the bundle.
                continue
            self._newest_in_bundle[bundle] = name
            if name is not None:
                found[bundle.run] = name
        return list(found.values())

    def mark(self) -> int:
        """Poll more often, and return the present time by the clock of the recovery points."""
        self._hurry_until_s = time.monotonic() + HURRY_S
        return self._backup_clock_ms()

    def later_writes(self) -> str:
        """Describe the writes that only partial points hold. A target that cannot be read holds none."""
        archive, later = self._archive, None
        with suppress(BackupError):
            later = find_later_writes(archive, archive.list_packs())
        key = " --encryption-key SOURCE" if archive.has_key else ""
        return later.how_to_keep(f"comity restore {archive.url}{key} --config FILE") if later else ""

    def receive_last(self, inbox: Inbox) -> None:
        """Deliver what the target has gained since the last call of `receive`."""
        self.receive(inbox)

    def close(self) -> None:
        """Abandon a download that is under way."""
        self._is_closed = True
