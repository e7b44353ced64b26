"""A transaction that only reads, run as one long read."""

from collections.abc import Mapping, Sequence

from comity.formats.resp import array
from comity.store.command_table import Command, keys_of
from comity.store.commands.transactions import aborted_reply
from comity.store.execution import FailureHandler
from comity.store.machine.long_read import LongRead
from comity.store.scripts.overlay import Overlay
from comity.store.state.context import CommandContext


class LongTransaction(LongRead):
    """Commands that share one view. An overlay gives them the hard limits of a logged transaction."""

    def __init__(
        self, source: CommandContext, commands: Sequence[list[bytes]], protocol: int, draw: int
    ) -> None:
        super().__init__(source, [b"EXEC"], protocol, draw, is_wide=True)
        self._commands = commands
        self._overlay: Overlay | None = None
        self.counted: Mapping[bytes, Command] = {}
        """The commands whose keys count as `hits` and `misses`, by name. Set it before `run`."""
        self.hits = self.misses = 0
        self.errors: dict[int, bytes] = {}
        """The replies of the commands that have failed, by position."""

    def _execute(self, failed: FailureHandler) -> bytes:
        view, replies = self._view, []
        overlay = self._overlay = Overlay(view)
        overlay.set_protocol(view.protocol)
        overlay.random_counter = view.random_counter
        try:
            for args in self._commands:
                replies.append(overlay.execute_in_transaction(args))
                if overlay.abort_reason:
                    return aborted_reply(overlay.abort_reason)
                if replies[-1][:1] == b"-":
                    self.errors[len(replies) - 1] = replies[-1]
                elif command := self.counted.get(args[0].upper()):
                    self._count_lookups(overlay, keys_of(command, args))
                view.hold(len(replies[-1]))
                view.rows.step()
        except Exception as error:  # noqa: BLE001 - one client's read is no reason to stop
            return failed(self._args, error)
        return array(replies)

    def _count_lookups(self, overlay: Overlay, keys: Sequence[bytes]) -> None:
        for key in keys:
            read = overlay.reads.get(key)  # Its version saves a second lookup.
            if (read and read[1]) or self._view.cell(key) is not None:
                self.hits += 1
            else:
                self.misses += 1

    def _estimate_bytes(self, upcoming_elements: int) -> tuple[int, int]:
        """Add the replies so far."""
        view = self._view
        if self._overlay is not None:
            view.scanned_count = max(view.scanned_count, self._overlay.scanned_count)
        held, announced = super()._estimate_bytes(upcoming_elements)
        return held + view.held_bytes, announced + view.held_bytes
