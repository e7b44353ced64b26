"""Counts the work of one search in one shard, to limit it and to move a long search off the event loop.

The unit is the time to read one entry of a leaf. The nodes that a search loads do not count, or else the same
search would be long in a deep tree and short in a shallow one.
"""

from comity.store.errors import LimitError
from comity.store.limits import ELEMENTS_SETTING, HELD_BYTES_PER_ELEMENT, REPLY_BYTES_PER_SCANNED_KEY
from comity.store.state.context import CommandContext
from comity.store.values import rows

LOOKUP = 32
"""The effort of finding one key in a tree."""
EFFORT_PER_STEP = 32
"""The effort that equals one of the steps between two reports of progress; see `Rows.step`."""
EFFORT_PER_ELEMENT = 40
"""A search may spend this much for each element that a command may hold."""

_ADVICE = b"make the query more selective, or raise " + ELEMENTS_SETTING.encode()
TOO_MANY_KEYS = b"ERR this search would hold more than %d keys of one shard in memory: " + _ADVICE
TOO_MUCH_WORK = b"ERR this search would examine too many documents of one shard: " + _ADVICE


class Effort:
    """Each method may raise `LimitError`, or abandon the read."""

    def __init__(self, ctx: CommandContext) -> None:
        self._ctx = ctx
        self.spent = 0
        self._held = 0
        self._max_held = ctx.max_elements
        self._max_spent = EFFORT_PER_ELEMENT * self._max_held
        self._next_report = rows.STEPS_PER_REPORT * EFFORT_PER_STEP

    @property
    def remaining(self) -> int:
        """The effort that may still be spent."""
        return self._max_spent - self.spent

    def expect(self, effort: int) -> None:
        """Announce work, so that a long search stops before it wastes any."""
        if (total := self.spent + effort) > self._max_spent:
            raise LimitError(TOO_MUCH_WORK)
        if total >= self._next_report:
            self._next_report = self.spent + rows.STEPS_PER_REPORT * EFFORT_PER_STEP
            self._ctx.rows.report_progress(max(1, effort))

    def spend(self, effort: int) -> None:
        """Count a small piece of work before it is done."""
        self.expect(effort)
        self.spent += effort
        self._ctx.rows.steps_left = rows.STEPS_PER_REPORT

    def spend_on_bytes(self, size: int) -> None:
        """Count the decoding or encoding of this many bytes."""
        self._ctx.hold(size)
        self.spend(size // REPLY_BYTES_PER_SCANNED_KEY)

    def charge(self) -> None:
        """Add the work to that of the event loop's turn. Call this once, at the end."""
        self._ctx.add_finished_work(0, self.spent)

    def keep(self, keys: int) -> None:
        """Count the memory of keys that are only cached, and so do not count toward the limit on keys."""
        self._ctx.hold(keys * HELD_BYTES_PER_ELEMENT)

    def hold(self, keys: int) -> None:
        """Count keys that are listed in memory."""
        self.keep(keys)
        self._held += keys
        if self._held > self._max_held:
            raise LimitError(TOO_MANY_KEYS % self._max_held)
