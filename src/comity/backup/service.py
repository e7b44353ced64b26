"""The backup process: a recovery point per second, with upload, housekeeping and checks on threads."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import NamedTuple

from comity.backup.capture import COMMIT_POLL_PAUSE_S, BackupCapture
from comity.backup.errors import BackupError
from comity.backup.format import DATA, PACK_BYTES
from comity.backup.housekeeping import Housekeeper
from comity.backup.idle import IdleAwarePacker
from comity.backup.node_client import Nodes
from comity.backup.spool import Spool
from comity.backup.verification_schedule import VerificationSchedule
from comity.backup.watch import TargetWatch
from comity.node.runtime.backup_messages import Progress
from comity.server.memory import MemoryReclaimer
from comity.version import __version__

CAPTURE_LEAD_MS = 100
"""How long before each full second a recovery point is captured, so that `--at` with that second
selects it.
"""
RETRY_S = 0.15
"""The minimum pause between attempts to capture a recovery point."""
CANCELLED_EXIT_DELAY_S = 2.0
"""How long the nodes must be configured for another backup run, or for none, before this one exits."""
FINAL_UPLOAD_TIMEOUT_S = 15.0
"""How long shutdown waits for the remaining backup segments to be uploaded."""
VERIFICATION_FILE = "test-restores.json"
"""The file in the spool directory that keeps the schedule of test restores."""
MAX_TEXT_LENGTH = 1000
"""The length at which the URL and the messages in a status report are cut."""


class Plan(NamedTuple):
    """The schedule of a backup.

    `keep_s` is the retention period. `snapshot_s` and `verify_s` are the intervals between snapshots and
    between test restores (0 for none). `rate` limits snapshot transfers, in bytes per second.
    `for_standby` keeps the recovery points of an idle cluster, by which a standby knows that it is current.
    """

    keep_s: int
    snapshot_s: int
    verify_s: int
    rate: int
    for_standby: bool = False


class SnapshotSchedule:
    """Decides when to take new snapshots. Times are monotonic seconds."""

    def __init__(self, plan: Plan, now_s: float) -> None:
        self.plan = plan
        self.urgent = False
        """Whether snapshots are due at once, even if the cluster is idle."""
        self._last_s = now_s

    def take_if_due(self, now_s: float, *, changed: bool) -> bool:
        """Return True if snapshots should begin now. Unchanged data gets them once per retention period, so
        that the segments of the idle time can expire.
        """
        interval_s = self.plan.snapshot_s if changed else max(self.plan.snapshot_s, self.plan.keep_s)
        if not self.urgent and now_s < self._last_s + interval_s:
            return False
        self.urgent, self._last_s = False, now_s
        return True


class Service:
    """The main loop of a backup. `verify` restores the newest recovery point and returns an error or "".

    `earlier` is the last status of the process that this one replaces. `key_problem` returns why a restore
    could not load the backup's key, or "".
    """

    def __init__(
        self,
        nodes: Nodes,
        seeds: Collection[str],
        run: str,
        spool: Spool,
        plan: Plan,
        verify: Callable[[], str],
        report: Callable[[str], None],
        earlier: Progress | None = None,
        key_problem: Callable[[], str] = str,
    ) -> None:
        self.nodes, self.spool, self.plan, self.verify, self.report = nodes, spool, plan, verify, report
        self.packer = IdleAwarePacker(run, spool.add, skips=not plan.for_standby)
        self.capture = BackupCapture(nodes, seeds, self.packer, self.progress)
        self.capture.transfer.rate = plan.rate
        self.capture.transfer.is_blocked = lambda: (
            self.stopping or spool.full or spool.pending_bytes >= PACK_BYTES
        )
        self.stopping: bool = False
        self._snapshots = SnapshotSchedule(plan, time.monotonic())
        self._current: tuple[int, int] = (0, 0)
        """The time of the newest uploaded complete recovery point, and until when it was current."""
        self._earlier = earlier or Progress()
        self._watch = TargetWatch(spool.archive, run, nodes, key_problem, report)
        self.verifications = VerificationSchedule(
            spool.path / VERIFICATION_FILE, plan.verify_s, self._earlier.verified_ms, nodes.wall_ms
        )
        self._check_now, self._ended = threading.Event(), threading.Event()

    def progress(self) -> Progress:
        """Return the backup's current status."""
        spool, taker, watch, tests = self.spool, self.capture, self._watch, self.verifications.record
        full = f"the spool {spool.path} is full, so the backup is paused; " if spool.full else ""
        checked_s = watch.checked_s  # It is read first, so that it is not newer than the findings.
        newest_ms = self._newest_ms()
        if damage := watch.damage(spool.newest_point):
            newest_ms = 0
        trouble = spool.last_error or watch.trouble or damage or taker.last_error
        return Progress(
            target=spool.archive.url[:MAX_TEXT_LENGTH],
            process=f"{os.getpid()} on {socket.gethostname()}",
            newest_ms=newest_ms,
            age_ms=max(0, self.nodes.wall_ms() - newest_ms),
            waiting_bytes=spool.pending_bytes,
            trouble=(full + trouble)[:MAX_TEXT_LENGTH],
            warning=taker.warning[:MAX_TEXT_LENGTH],
            verified_ms=tests.verified_ms,
            refuted=tests.error[:MAX_TEXT_LENGTH],
            for_standby=self.plan.for_standby,
            damage=damage[:MAX_TEXT_LENGTH],
            recent_loss=watch.recent_loss[:MAX_TEXT_LENGTH],
            checked_age_ms=None if checked_s is None else round(1000 * (self.nodes.now_s() - checked_s)),
            version=__version__,
        )

    def _newest_ms(self) -> int:
        """Return the latest time whose data is in the target. It advances while the cluster is idle, as long
        as the target can be checked.
        """
        uploaded_ms = self.spool.newest_ms
        until_ms = uploaded_ms if self._watch.trouble else self.packer.current_until_ms(uploaded_ms)
        # The packer forgets an idle period when it stores the next point, which may then wait for its upload.
        if self._current[0] != uploaded_ms or until_ms > self._current[1]:
            self._current = uploaded_ms, until_ms
        return self._current[1]

    def run(self, each_time: Callable[[Progress], None]) -> None:
        """Capture recovery points until `stopping` is set or the cluster cancels this backup run, and pass
        the status to `each_time` after every attempt. Raises `BackupError`.
        """
        spool, taker = self.spool, self.capture
        for work in (spool.upload_until_closed, self._keep_house, self._watch_target, self._verify):
            threading.Thread(target=work, daemon=True).start()
        wanted_s = time.monotonic()
        reclaimer = MemoryReclaimer(wanted_s)
        try:
            while not self.stopping and not (
                taker.run_cancelled and time.monotonic() > wanted_s + CANCELLED_EXIT_DELAY_S
            ):
                if taker.packer.run in spool.broken_runs:
                    raise BackupError(f"a segment in {spool.path} is corrupt or missing; restart the backup")
                due_s = time.monotonic() + 1 - (self.nodes.wall_ms() + CAPTURE_LEAD_MS) % 1000 / 1000
                taken = bool(taker.poll_nodes()) if spool.full else taker.capture()
                wanted_s = wanted_s if taker.run_cancelled else time.monotonic()
                if taker.is_check_wanted:
                    taker.is_check_wanted = False
                    self._check_now.set()
                self._fetch_snapshots(max(time.monotonic() + RETRY_S, due_s if taken else 0.0))
                each_time(self.progress())
                reclaimer.poll(time.monotonic())
            if self.stopping and not spool.full:
                taker.capture()
            self.packer.close()
            until_s = time.monotonic() + FINAL_UPLOAD_TIMEOUT_S
            while spool.pending_bytes and time.monotonic() < until_s:
                time.sleep(COMMIT_POLL_PAUSE_S)
            if spool.pending_bytes:
                self.report(
                    f"{spool.pending_bytes:,} bytes remain in {spool.path}; the next start uploads them"
                )
        finally:
            self._ended.set()
            spool.close()

    def request_due_snapshots(self) -> None:
        """Schedule the periodic snapshots if they are due, and those that replace lost objects."""
        if self._snapshots.take_if_due(time.monotonic(), changed=self.packer.needs_snapshot):
            self.capture.request_snapshots()
        self.capture.replace_segments(self._watch.last_lost_number)

    def check_target(self) -> None:
        """Check that the target still has the objects of the newest recovery point."""
        self._watch.check(self.spool.newest_point, self._earlier.newest_ms)

    def _fetch_snapshots(self, until_s: float) -> None:
        """Fetch snapshots until `until_s`, limited by the plan's rate and by the upload backlog."""
        self.request_due_snapshots()
        self.capture.fetch_snapshots(until_s)
        self.nodes.sleep(until_s - time.monotonic())

    def _keep_house(self) -> None:
        """Periodically delete expired segments and compact the others."""
        housekeeper = Housekeeper(self.spool.archive, self.packer.run, self.plan.keep_s, self.report)
        while not self._ended.wait(housekeeper.interval_s):
            housekeeper.run_once(self.nodes.wall_ms(), compact=self.packer.allows_bundles_and_idle_periods)

    def _watch_target(self) -> None:
        """Check the target periodically and on request."""
        while not self._ended.is_set():
            self._check_now.clear()
            self.check_target()
            self._check_now.wait(min(self._watch.interval_s, self.plan.keep_s / 2))

    def _verify(self) -> None:
        """Periodically run a test restore. After a failure, request new snapshots."""
        schedule = self.verifications
        if self.plan.verify_s and not schedule.record.since_ms:
            schedule.start(self._oldest_point_ms())
        while self.plan.verify_s and not self._ended.wait(1.0):
            point = self.spool.newest_point
            if schedule.is_due and point is not None and not self._watch.damage(point):
                error = schedule.run(self.verify)
                self.report(error or "verified")
                if error:
                    self._snapshots.urgent = True

    def _oldest_point_ms(self) -> int:
        """Return the time of the target's oldest recovery point, or the present time if none is known."""
        times_ms = [self.nodes.wall_ms()]
        with suppress(BackupError):
            times_ms += [name.at_ms for name in self.spool.archive.list_packs() if name.kind != DATA]
        return min(times_ms)
