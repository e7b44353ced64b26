"""The base class of per-key replication cores."""

import abc
from collections.abc import Callable
from typing import Any, ClassVar

from comity.replica.core import CoreContext
from comity.replica.effects import REASON_INVALID, Effects, NodeId, Outcome, Refused, Reply, RequestId
from comity.replica.keyed import Cells, KeyedCore
from comity.replica.registers.durability import DurabilityTracker
from comity.replica.registers.future_view import FutureViewBuffer
from comity.replica.report import Report

Handler = Callable[[int, NodeId, Any], None]
"""A message handler, called with (now_ns, sender, message)."""


def unsupported_level(protocol: str, level: str, levels: tuple[str, ...]) -> Refused:
    """Return the rejection of a consistency level that is not one of the protocol's `levels`."""
    detail = f"{protocol} does not support the consistency level {level!r}"
    return Refused(REASON_INVALID, f"{detail}; supported levels: {', '.join(levels)}")


class RegisterCore(KeyedCore):
    """The base class of a replica in a protocol that replicates each key separately.

    `report` collects diagnostics, `disk` wraps the storage and tracks which writes are durable, and `early`
    buffers messages from membership views that this replica has not received yet.
    """

    protocol: ClassVar[str]
    """The protocol's name, used in log events and error messages."""

    def __init__(self, context: CoreContext, cells: Cells) -> None:
        super().__init__()
        self.context = context
        self.node: NodeId = context.node
        self.report = Report(self.protocol, context)
        self.disk = DurabilityTracker(cells, self.report)
        self.early = FutureViewBuffer()

    def take(self, now_ns: int) -> Effects:
        """Return the messages and replies produced since the last call. Components share `self.effects`, so
        it is emptied instead of replaced.
        """
        effects, taken = self.effects, Effects()
        taken.send, effects.send = effects.send, taken.send
        taken.send_durable, effects.send_durable = effects.send_durable, taken.send_durable
        taken.reply, effects.reply = effects.reply, taken.reply
        return taken

    @property
    @abc.abstractmethod
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The earliest deadline among the core's timers."""

    def hear_early(self, now_ns: int, epoch: int) -> None:
        """Process the messages that arrived before their view did, now that the view with `epoch` has been
        adopted.
        """
        for sender, message in self.early.take(epoch):
            self.receive(now_ns, sender, message)

    def reply(self, request: RequestId, outcome: Outcome) -> None:
        """Reply to a local request."""
        self.effects.reply.append(Reply(request, outcome))

    @abc.abstractmethod
    def flaw(self) -> str:
        """Describe a violated invariant of this replica, or return ""."""

    def check(self) -> None:
        """Check the invariants that need no scan of the stored keys."""
        if violation := self.flaw():
            raise self.report.broken(violation)
