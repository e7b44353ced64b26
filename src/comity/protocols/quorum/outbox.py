"""Batching of a turn's outgoing requests and responses into as few messages as possible."""

from typing import Any

from comity.protocols.quorum.messages import Answer, Ask, Store, Turn
from comity.protocols.quorum.placement import Placement
from comity.protocols.quorum.timestamps import TimestampAllocator
from comity.replica import Effects, NodeId, Send


class PeerBatch:
    """The requests and responses queued for one peer in the current turn."""

    __slots__ = ("answers", "asks", "stored", "stores")

    def __init__(self) -> None:
        self.asks: list[Ask] = []
        self.stores: list[Store] = []
        self.answers: list[Answer] = []
        self.stored: list[int] = []
        """The numbers of the `Store` requests to acknowledge."""

    def split(self, max_bytes: int) -> list[PeerBatch]:
        """Split the batch into parts that each carry at most `max_bytes` of encoded values. A larger value
        gets a part to itself.
        """
        size = sum([len(store.cell) for store in self.stores])
        size += sum([len(answer.cell) for answer in self.answers if answer.cell is not None])
        if size <= max_bytes:
            return [self]
        parts = [PeerBatch()]
        parts[0].asks, parts[0].stored = self.asks, self.stored
        taken = 0

        def part_for(cell: bytes | None) -> PeerBatch:
            """Return the part that `cell` goes into, starting a new one if it does not fit into the last."""
            nonlocal taken
            length = len(cell or b"")
            if taken and taken + length > max_bytes:
                parts.append(PeerBatch())
                taken = 0
            taken += length
            return parts[-1]

        for store in self.stores:
            part_for(store.cell).stores.append(store)
        for answer in self.answers:
            part_for(answer.cell).answers.append(answer)
        return parts


class MessageOutbox:
    """The outgoing messages of the current turn."""

    def __init__(
        self, effects: Effects, placement: Placement, stamps: TimestampAllocator, max_bytes: int
    ) -> None:
        self.effects = effects
        self.placement = placement
        self.stamps = stamps
        self.max_bytes = max_bytes
        self.batches: dict[NodeId, PeerBatch] = {}
        self.awaited_turn = 0
        """The number of the turn whose writes must be durable before any request is sent."""

    def batch_for(self, peer: NodeId) -> PeerBatch:
        """Return the current turn's batch for `peer`, creating it if needed."""
        box = self.batches.get(peer)
        if box is None:
            box = self.batches[peer] = PeerBatch()
        return box

    def send(self, peer: NodeId, message: Any) -> None:
        """Send a message without waiting for fsync."""
        self.effects.send.append(Send(peer, message))

    def send_durable(self, peer: NodeId, message: Any) -> None:
        """Send a message after all writes so far are durable, so that what it reports survives a crash."""
        self.effects.send_durable.append(Send(peer, message))

    def flush(self) -> None:
        """Emit each peer's batch as `Turn` messages.

        Responses wait for fsync. Requests wait only for the clock's upper bound and for `awaited_turn`.
        """
        epoch = self.placement.view.epoch
        may_send = self.stamps.durable() and self.awaited_turn <= self.stamps.disk.synced
        for peer, whole in self.batches.items():
            for box in whole.split(self.max_bytes):
                asks, stores = box.asks, box.stores
                # Requests carry timestamps and phase numbers. Until the clock ceiling is durable, a restart
                # could reuse those, so the requests wait for fsync too.
                if may_send and (asks or stores):
                    self.send(peer, Turn(epoch, asks, stores))
                    asks, stores = [], []
                if asks or stores or box.answers or box.stored:
                    self.send_durable(peer, Turn(epoch, asks, stores, box.answers, box.stored))
        self.batches = {}
