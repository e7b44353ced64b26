"""What the cores of all protocols of registers have."""

from __future__ import annotations

import abc
from collections.abc import Callable
from typing import Any, ClassVar

from comity.replica.core import CoreContext
from comity.replica.effects import Effects, NodeId, Outcome, Reply, RequestId
from comity.replica.keyed import Cells, KeyedCore
from comity.replica.registers.durability import DurabilityTracker
from comity.replica.registers.future_view import FutureViewBuffer
from comity.replica.registers.report import Report

Handler = Callable[[int, NodeId, Any], None]
"""(now_ns, sender, message)."""


class RegisterCore(KeyedCore):
    """One replica of a keyspace of registers. A protocol adds its rules, and parts of its own."""

    protocol: ClassVar[str]
    """Its name, for people."""

    def __init__(self, context: CoreContext, cells: Cells) -> None:
        super().__init__()
        self.context = context
        self.node: NodeId = context.node
        self.report = Report(self.protocol, context)
        self.disk = DurabilityTracker(cells, self.report)
        self.early = FutureViewBuffer()

    def take(self, now_ns: int) -> Effects:
        """Hand over the effects of this turn. The parts share the object, so they go on with it, emptied."""
        effects, taken = self.effects, Effects()
        taken.send, effects.send = effects.send, taken.send
        taken.send_durable, effects.send_durable = effects.send_durable, taken.send_durable
        taken.reply, effects.reply = effects.reply, taken.reply
        return taken

    @property
    @abc.abstractmethod
    def deadline_ns(self) -> int:  # type: ignore[override]
        """The least of the deadlines of the parts."""

    def hear_early(self, now_ns: int, epoch: int) -> None:
        """The view of that epoch is in force: look at what has come of it already."""
        for sender, message in self.early.take(epoch):
            self.receive(now_ns, sender, message)

    def reply(self, request: RequestId, outcome: Outcome) -> None:
        """Tell the outcome of a request of this node."""
        self.effects.reply.append(Reply(request, outcome))

    @abc.abstractmethod
    def flaw(self) -> str:
        """What the parts contradict each other in; empty where nothing does."""

    def check(self) -> None:
        """Audit every invariant that can be seen without walking the cells."""
        if flaw := self.flaw():
            raise self.report.broken(flaw)
