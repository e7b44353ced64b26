"""A quorum test cluster with an unreliable network and invariant checks on the messages sent."""

from typing import Any

from tests.support.protocols import register_cluster as registers
from tests.support.protocols.cluster import EPOCH_MS, MS, SECOND, Faults
from tests.unit.protocols.quorum.register import Register

from comity.protocols.quorum import QuorumCore, QuorumOptions
from comity.protocols.quorum.messages import CODEC, Turn
from comity.protocols.quorum.versions import decode_copy
from comity.replica import KeyOperation

__all__ = ["EPOCH_MS", "MS", "SECOND", "Cluster", "Faults"]


class Cluster(registers.Cluster[QuorumCore]):
    """A cluster that delivers views late after a restart and checks every outgoing `Turn` message."""

    codec, make = CODEC, QuorumCore
    semantics, default_options = Register(), QuorumOptions()

    def __init__(self, *arguments: Any, **named: Any) -> None:
        self.tags: dict[tuple[bytes, int, int], bytes | None] = {}
        self.numbers: dict[tuple[int, int], tuple[bytes, bytes | None]] = {}
        super().__init__(*arguments, **named)

    def restart(self, number: int) -> None:
        """Restart a node and redeliver its last view after a random delay."""
        node = self.nodes[number]
        if not node.alive:
            super().restart(number)
            if node.incarnation:
                view = node.view
                self.after(self.random.between(0, 300 * MS), lambda: self.deliver_view(number, view))

    def do(self, number: int, payload: bytes, **fields: Any) -> Any:
        """Run one operation to completion and return its outcome."""
        fields = {"key": b"x", "level": "linearizable"} | fields
        operation = KeyOperation(payload=payload, writes=not payload.startswith(b"GET"), **fields)
        return self.answered(lambda answer: self.submit(number, operation, answer))

    def transmit(self, sender: int, peer: int, message: Any) -> None:
        if isinstance(message, Turn):
            self.audit(sender, message)
        super().transmit(sender, peer, message)

    def audit(self, sender: int, turn: Turn) -> None:
        """Assert that no tag is used for two values and no phase ID for two phases, even across restarts."""
        for store in turn.stores:
            for node, stamp, values in decode_copy(store.cell).entries:
                for value in values:
                    first = self.tags.setdefault((store.key, node, stamp), value)
                    assert first == value, f"tag ({stamp}, {node}) is that of {first!r} and {value!r}"
        phases: list[tuple[int, tuple[bytes, bytes | None]]] = [
            (ask.number, (ask.key, None)) for ask in turn.asks
        ]
        phases += [(store.number, (store.key, store.cell)) for store in turn.stores if store.number]
        for number, what in phases:
            assert self.numbers.setdefault((sender, number), what) == what, "a phase ID was used twice"

    def values(self, key: bytes = b"x") -> dict[int, bytes | None]:
        return {number: node.core.copies.get(key).value for number, node in self.nodes.items()}
