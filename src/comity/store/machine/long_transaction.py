"""A transaction that only reads, run as one long read."""

from __future__ import annotations

from collections.abc import Sequence

from comity.formats.resp import array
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
                view.hold(len(replies[-1]))
                view.rows.step()
        except Exception as error:  # noqa: BLE001 - one client's read is no reason to stop
            return failed(self._args, error)
        return array(replies)

    def _estimate_bytes(self, upcoming_elements: int) -> tuple[int, int]:
        """Add the replies so far."""
        view = self._view
        if self._overlay is not None:
            view.scanned_count = max(view.scanned_count, self._overlay.scanned_count)
        held, announced = super()._estimate_bytes(upcoming_elements)
        return held + view.held_bytes, announced + view.held_bytes
