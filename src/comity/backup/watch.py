"""Notices when something else, such as a bucket's lifecycle rule, deletes or truncates a backup's objects.

A check compares one listing of the target with what this process has stored. It reads only the label and an
object that seems lost, so a change that keeps an object's size is left to the test restore.
"""

import math
from collections.abc import Callable

from comity.backup.archive import Archive, restorable_points
from comity.backup.errors import BackupError, TargetError, format_time
from comity.backup.format import DATA, WHOLE, BundleName, PackName, parse_pack_name, superseded
from comity.backup.node_client import Nodes
from comity.backup.point_order import newest_recovery_point
from comity.backup.request_policy import FIRST_NOTICE_S
from comity.units import HOUR_S

INTERVAL_S, OBJECTS_PER_REQUEST = 10, 1000
"""The pause after a check, for each request that its listing takes."""
MAX_INTERVAL_S = 600
LISTING_TIMEOUT_S = 30
"""A check that takes this long, plus its usual pause, counts as failed until it ends."""
LOSS_NOTICE_S = 24 * HOUR_S
"""For how long the status mentions a loss."""


def _last_number(name: PackName | BundleName) -> int:
    return name.last if isinstance(name, BundleName) else name.number


class TargetWatch:
    """Checks the target of the backup run `run`. One thread calls `check`, and another may read the results.

    `nodes` supplies the clocks. `key_problem` returns why a restore could not load the key, or "". `report`
    receives log lines.
    """

    def __init__(
        self,
        archive: Archive,
        run: str,
        nodes: Nodes,
        key_problem: Callable[[], str],
        report: Callable[[str], None],
    ) -> None:
        self._archive, self._run, self._nodes = archive, run, nodes
        self._key_problem, self._report = key_problem, report
        self.interval_s = INTERVAL_S
        self.checked_s: float | None = None
        """The monotonic time at which the last successful check began."""
        self._began_s = math.inf
        """The same for the check in progress."""
        self._error = ""
        self._lost = 0, ""
        """The number of the last lost segment that this run needs, or 0, and a description of the loss."""
        self._obstacle = ""
        """Why no recovery point can be restored, however new it is."""
        self._earlier_damage, self._next_earlier_check_s = "", -math.inf
        self._notice, self._notice_until_s = "", 0.0
        self._resumed_ms: dict[str, int] = {}

    def follow(self, run: str) -> None:
        """Watch another run."""
        self._run, self._lost = run, (0, "")

    @property
    def resumed_ms(self) -> int:
        """The latest time at which a process was seen to have continued the run, or 0."""
        return self._resumed_ms.get(self._run, 0)

    @property
    def last_lost_number(self) -> int:
        """The segment of this run after which every group needs a snapshot, or 0."""
        return self._lost[0]

    @property
    def trouble(self) -> str:
        """Why the state of the target is unknown, or ""."""
        waited_s = self._nodes.now_s() - self._began_s
        if waited_s > FIRST_NOTICE_S and (outage := self._archive.target.trouble):
            return outage
        trouble = (self._archive.target.trouble if waited_s >= 0 else "") or self._error
        if not trouble and waited_s > LISTING_TIMEOUT_S + self.interval_s:
            return f"{self._archive.url} has not answered for {waited_s:,.0f} s"
        return trouble

    @property
    def recent_loss(self) -> str:
        """A description of the last loss of objects, whether or not new snapshots have replaced them."""
        return self._notice if self._nodes.now_s() < self._notice_until_s else ""

    def damage(self, point: PackName | None) -> str:
        """Return why the newest uploaded complete recovery point cannot be restored, or ""."""
        number, loss = self._lost
        if point is None or point.run != self._run:
            loss = loss or self._earlier_damage
        elif point.first > number:
            loss = ""
        return self._obstacle or loss

    def check(self, point: PackName | None, earlier_ms: int = 0) -> None:
        """Check the target once. `point` is the newest uploaded complete recovery point, and `earlier_ms` the
        time of the one that the previous process reported.
        """
        began_s = self._began_s = self._nodes.now_s()
        own = point if point is not None and point.run == self._run else None
        try:
            has_lost = self._find_losses(own.first if own else 0)
            if self._archive.repair_label() and not has_lost:
                self._note_loss(f"{self._archive.url}/label was deleted or damaged, and has been rewritten")
            self._obstacle = self._key_problem()
            if own is None and began_s >= self._next_earlier_check_s:
                self._earlier_damage = self._find_earlier_damage(max(earlier_ms, point.at_ms if point else 0))
                self._next_earlier_check_s = began_s + MAX_INTERVAL_S
        except TargetError as error:
            self._error = str(error)
        except BackupError as error:
            self._obstacle, self._error, self.checked_s = str(error), "", began_s
        else:
            self._error, self.checked_s = "", began_s
        self._began_s = math.inf

    def _find_losses(self, first_needed: int) -> bool:
        """Note the stored objects that are missing or have another size, and return whether there are any."""
        archive = self._archive
        stored = archive.stored_sizes.copy()
        listed = archive.target.sizes()
        requests = max(1, math.ceil(len(listed) / OBJECTS_PER_REQUEST))
        self.interval_s = min(INTERVAL_S * requests, MAX_INTERVAL_S)
        lost = [name for name, size in stored.items() if listed.get(str(name)) != size]
        lost.sort(key=lambda name: (name.run, _last_number(name)))
        lost = [name for name in lost if name in archive.stored_sizes]  # Housekeeping runs meanwhile.
        # Some stores list a new object late.
        while lost and len(archive.target.get(str(lost[-1])) or b"") == stored[lost[-1]]:
            lost.pop()
        run = self._run
        of_run = [pack for text in listed if (pack := parse_pack_name(text)) and pack.run == run]
        starts_ms = [name.at_ms for name in of_run if name.kind == DATA]
        self._resumed_ms[run] = max([self._resumed_ms.get(run, 0), *starts_ms])
        lost += sorted(superseded(of_run))  # Another process still writes to the run.
        loss, needed = "", []
        if lost := [name for name in lost if name in archive.stored_sizes]:
            fate = "truncated or overwritten" if str(lost[-1]) in listed else "deleted"
            others = f", and {len(lost) - 1:,} more objects are lost" if len(lost) > 1 else ""
            self._note_loss(loss := f"{archive.url}/{lost[-1]} was {fate}{others}")
        for name in lost:
            if name.run == self._run and _last_number(name) >= first_needed:
                needed.append(_last_number(name))  # It stays under watch: a disk may be mounted again.
            else:
                archive.stored_sizes.pop(name, None)
        self._lost = (max(needed), loss) if needed else (0, "")
        return bool(lost)

    def _note_loss(self, loss: str) -> None:
        if not self.recent_loss.startswith(f"{loss} ("):
            self._notice = (
                f"{loss} (seen {format_time(self._nodes.wall_ms())} UTC); let no lifecycle rule or clean-up "
                "job delete objects of the backup"
            )
            self._report(self._notice)
        self._notice_until_s = self._nodes.now_s() + LOSS_NOTICE_S

    def _find_earlier_damage(self, at_ms: int) -> str:
        """Describe what an earlier run's recovery point lacks, which is reported until this run has one."""
        if not at_ms:
            return ""
        names = self._archive.list_packs()
        if newest_recovery_point(names, at_ms, WHOLE) in restorable_points(names):
            return ""
        return f"{self._archive.url} has lost objects of the recovery point {format_time(at_ms)} UTC"
