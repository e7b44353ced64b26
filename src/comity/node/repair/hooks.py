"""What a repair needs from the I/O driver."""

from typing import Protocol

import msgspec

from comity.node.runtime.messages.repair import RepairOrder
from comity.store.engines import Engine


class RepairHistory(msgspec.Struct, frozen=True, kw_only=True):
    """The completed repairs of a data directory; see `RepairStatus`."""

    completed: int = 0
    last_reason: str = ""
    evidence: str = ""


class RepairHooks(Protocol):
    """The stored order and the storage engines of one node. Failures raise `OSError` or `EngineError`.

    `begin`, `abandon` and `finish` run as storage jobs.
    """

    @property
    def history(self) -> RepairHistory:
        """The completed repairs."""

    @property
    def source(self) -> Engine | None:
        """The engine with the data to repair, or None if it cannot be opened."""

    def record(self, order: RepairOrder) -> None:
        """Store an order durably. Every start until `finish` passes it to the node as `HostConfig.repair`."""

    def restart(self) -> None:
        """Stop the node gracefully after this turn, and start it again."""

    def space_shortage(self) -> str:
        """Return why the disk has no room for a repair, or "" if it has."""

    def begin(self, replaces_engine: bool) -> Engine:
        """Return the engine to write: a new, empty one, or else `source`, after keeping a copy of it."""

    def abandon(self) -> None:
        """Discard the new engine, if there is one."""

    def finish(self) -> None:
        """Complete the order. The engine has been synced. A new engine takes the place of the old one, which
        is kept, when the node next starts.
        """
