"""Keeps a follower's first rejections on the standby, so that a forced promotion can say what is missing."""

from dataclasses import dataclass

import msgspec

from comity.ops.transfer.report import ImportReport, Rejection
from comity.ops.transfer.standby_lists import ListRefusedError, StandbyLists

LIST_NAME = "rejections"
MAX_LISTED = 100
MAX_TEXT_LENGTH = 1000
"""Longer keys and reasons are cut off."""


@dataclass(eq=False)
class StoredRejections:
    """Changes return False if the standby refuses them, as when it is full. The follower goes on."""

    lists: StandbyLists
    is_stored: bool = False
    """Whether the destination is a standby. If not, changes do nothing."""
    _stored: list[Rejection] | None = None

    def listed(self) -> list[Rejection]:
        """Return the standby's list. Raises `ListRefusedError`."""
        if self._stored is None:
            self._stored = msgspec.msgpack.decode(self.lists.read(LIST_NAME), type=list[Rejection])
        return self._stored

    def add(self, rejection: Rejection) -> bool:
        """List a key before its earlier value is deleted."""
        return not self.is_stored or self._store([rejection], keeps_others=True)

    def replace(self, report: ImportReport) -> bool:
        """List only the rejections of a follower that has tried every key."""
        return not self.is_stored or self._store(list(report.rejections(MAX_LISTED)), keeps_others=False)

    def _store(self, rejections: list[Rejection], *, keeps_others: bool) -> bool:
        try:
            reasons = {each[:2]: each.reason for each in self.listed() if keeps_others}
            for database, key, reason in rejections:
                reasons.setdefault((database, key[:MAX_TEXT_LENGTH]), reason[:MAX_TEXT_LENGTH])
            wanted = [Rejection(*name, reason) for name, reason in reasons.items()][:MAX_LISTED]
            if wanted != self._stored:
                self.lists.write(LIST_NAME, wanted)
                self._stored = wanted
        except ListRefusedError:
            return False
        return True
