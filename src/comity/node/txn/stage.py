"""The base class of the components that make up the stages."""

from __future__ import annotations

from dataclasses import dataclass

from comity.node.dispatch.local import Commands
from comity.node.txn.reply.order import ReplyOrder
from comity.node.txn.retries import Retries


@dataclass(eq=False)
class Stage(Commands):
    """A step of a transaction. It passes each one on, answers it through `order`, or calls `retries`."""

    order: ReplyOrder
    retries: Retries
