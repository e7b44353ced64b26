"""Batching of a turn's outgoing requests and responses into as few messages as possible."""

from __future__ import annotations

from typing import Any

from comity.protocols.quorum.messages import Answer, Ask, Store, Turn
from comity.protocols.quorum.placement import Placement
from comity.protocols.quorum.timestamps import TimestampAllocator
from comity.replica import Effects, NodeId, Send


class Outbox:
    """The requests and responses queued for one peer in the current turn."""

    __slots__ = ("answers", "asks", "stored", "stores")

    def __init__(self) -> None:
        self.asks: list[Ask] = []
        self.stores: list[Store] = []
        self.answers: list[Answer] = []
        self.stored: list[int] = []

    def parts(self, most_bytes: int) -> list[Outbox]:
        """Split the batch into parts with at most `max_bytes` of copies. A larger copy gets a part
        to itself.
        """
        size = sum([len(store.cell) for store in self.stores])
        size += sum([len(answer.cell) for answer in self.answers if answer.cell is not None])
        if size <= most_bytes:
            return [self]
        parts = [Outbox()]
        parts[0].asks, parts[0].stored = self.asks, self.stored
        taken = 0

        def part_for(cell: bytes | None) -> Outbox:
            nonlocal taken
            length = len(cell or b"")
            if taken and taken + length > most_bytes:
                parts.append(Outbox())
                taken = 0
            taken += length
            return parts[-1]

        for store in self.stores:
            part_for(store.cell).stores.append(store)
        for answer in self.answers:
            part_for(answer.cell).answers.append(answer)
        return parts


class Mail:
    """The outgoing messages of the current turn."""

    def __init__(
        self, effects: Effects, placement: Placement, stamps: TimestampAllocator, most_bytes: int
    ) -> None:
        self.effects = effects
        self.placement = placement
        self.stamps = stamps
        self.most_bytes = most_bytes
        self.boxes: dict[NodeId, Outbox] = {}

    def to(self, peer: NodeId) -> Outbox:
        """Return the current turn's batch for `peer`, creating it if needed."""
        box = self.boxes.get(peer)
        if box is None:
            box = self.boxes[peer] = Outbox()
        return box

    def send(self, peer: NodeId, message: Any) -> None:
        """Send a message without waiting for fsync."""
        self.effects.send.append(Send(peer, message))

    def acknowledge(self, peer: NodeId, message: Any) -> None:
        """Send a message after all writes so far are durable, so that what it reports survives a crash."""
        self.effects.send_durable.append(Send(peer, message))

    def flush(self) -> None:
        """Encode each peer's batch as `Turn` messages. Responses wait for fsync; requests usually
        need not.
        """
        epoch, times_durable = self.placement.view.epoch, self.stamps.durable()
        for peer, whole in self.boxes.items():
            for box in whole.parts(self.most_bytes):
                asks, stores = box.asks, box.stores
                # Requests carry timestamps and phase numbers. Until the clock ceiling is durable, a restart
                # could reuse those, so the requests wait for fsync too.
                if times_durable and (asks or stores):
                    self.send(peer, Turn(epoch, asks, stores))
                    asks, stores = [], []
                if asks or stores or box.answers or box.stored:
                    self.acknowledge(peer, Turn(epoch, asks, stores, box.answers, box.stored))
        self.boxes = {}
