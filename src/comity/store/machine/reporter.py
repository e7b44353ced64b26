"""Collects the events of commands that run on fetched keys, for the groups that will commit their writes."""

from collections.abc import Callable
from contextlib import suppress

from comity.store.errors import CommandError
from comity.store.machine.notifications import events_of
from comity.store.machine.recorder import Recorder
from comity.store.state.change_feed import UNWATCHED, Report, implied_change
from comity.store.state.context import CommandContext


class Reporter(Recorder):
    """Derives the events of an overlay's changes as a group would, and adds each to `report_for` its key.

    Only change feeds need the events' values.
    """

    __slots__ = ("_report_for",)

    def __init__(
        self, overlay: CommandContext, report_for: Callable[[bytes], Report], *, with_values: bool
    ) -> None:
        super().__init__(overlay, UNWATCHED)
        self._report_for = report_for
        if not with_values:
            self._value_room = -1

    def _is_feed_paused(self) -> bool:
        return False  # Each group decides that for itself.

    def end_command(self, args: list[bytes]) -> None:
        if self.is_held or not (touched := self.current_command_changes):
            return
        self.current_command_changes = {}
        for notification in events_of(args, touched):
            self._report_for(notification[2]).notifications.append(notification)
        with suppress(CommandError):  # A value lacks rows. They are fetched, and the commands run again.
            self._record(args, touched)
        for event in self._events:
            self._report_for(event[1] or b"").events.append(event)
        self._events.clear()

    def imply(self, args: list[bytes], key: bytes) -> None:
        self._report_for(key).notifications.extend(events_of(args, implied_change(key)))
