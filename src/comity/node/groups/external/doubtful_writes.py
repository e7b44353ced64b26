"""Repeats the reports of writes whose outcome was unknown, for CLIENT TRACKING BCAST.

Such a commit may be delayed in the network, or wait for a standby. A client that reads the key after the
first report would cache the old value for good. Nothing tells when the commit has landed, or that it never
will.
"""

from collections.abc import Iterable

from comity.node.groups.external.change_reports import ChangeReports
from comity.node.runtime.context import NodeContext
from comity.protocols.engine.contract import PLACE_BYTES, VALUES, Row
from comity.protocols.engine.core import EngineCore
from comity.replica import NEVER
from comity.units import MIB, SECOND_NS

REPEAT_NS = SECOND_NS
DOUBT_NS = 120 * SECOND_NS
"""How long a backend must work before a commit is taken for landed or lost. Linux resends the data of a
closed connection for about 100 s.
"""
MAX_DOUBT_BYTES = MIB // 4
"""If the keys take more memory, all keys are reported instead."""
KEY_OVERHEAD_BYTES = 100


class DoubtfulWrites:
    """The keys of one replica's commits with unknown outcomes, kept even without BCAST clients."""

    def __init__(self, context: NodeContext, core: EngineCore, reports: ChangeReports) -> None:
        self.context, self.core, self.reports = context, core, reports
        self.deadline_ns = NEVER
        self._left_ns: dict[bytes | None, int] = {}
        """For how much longer each key is reported. None stands for all keys."""
        self._size_bytes = 0

    @property
    def is_empty(self) -> bool:
        """Whether no commit is in doubt."""
        return not self._left_ns

    def add(self, rows: Iterable[Row]) -> None:
        """Begin to repeat the keys of a commit."""
        for key in [row.place[PLACE_BYTES:] for row in rows if row.place.startswith(VALUES)]:
            if key not in self._left_ns:
                self._size_bytes += _size_of(key)
            self._left_ns[key] = DOUBT_NS
        if self._size_bytes > MAX_DOUBT_BYTES:
            self.add_all()
        self.deadline_ns = min(self.deadline_ns, self.context.now_ns + REPEAT_NS)

    def add_all(self) -> None:
        """Begin to repeat that any key may have changed."""
        self._left_ns, self._size_bytes = {None: DOUBT_NS}, _size_of(None)
        self.deadline_ns = min(self.deadline_ns, self.context.now_ns + REPEAT_NS)

    def tick(self) -> None:
        """Report the keys if that is due, and forget those whose time has run out."""
        if self.context.now_ns < self.deadline_ns:
            return
        if None in self._left_ns:
            self.reports.report_all()
        else:
            self.reports.report(key for key in self._left_ns if key is not None)
        if not self.core.trouble:
            self._left_ns = {key: left - REPEAT_NS for key, left in self._left_ns.items() if left > REPEAT_NS}
            self._size_bytes = sum(map(_size_of, self._left_ns))
        self.deadline_ns = self.context.now_ns + REPEAT_NS if self._left_ns else NEVER


def _size_of(key: bytes | None) -> int:
    return len(key or b"") + KEY_OVERHEAD_BYTES
