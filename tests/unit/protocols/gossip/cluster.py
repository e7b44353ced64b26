"""A gossip test cluster in which a turn batches up to half a millisecond of input."""

from collections.abc import Callable
from typing import Any

import msgspec
from tests.support.protocols import register_cluster as registers
from tests.support.protocols.cluster import MS, Faults, Node

from comity.protocols.gossip import GossipCore, GossipOptions
from comity.protocols.gossip.messages import CODEC
from comity.replica import Answered, CoreContext, KeyOperation, Outcome
from comity.store.crdt.semantics import CrdtSemantics, payload_of

__all__ = ["MS", "Cluster"]


class Cluster(registers.Cluster[GossipCore]):
    """Nodes 1 to `nodes`, with fsyncs of up to `sync_ms` and wall clocks off by up to `skew_ms`."""

    codec, make = CODEC, GossipCore
    semantics, default_options = CrdtSemantics(), GossipOptions()
    may_be_old_copy = False

    def __init__(
        self,
        seed: int,
        nodes: int = 3,
        options: GossipOptions | None = None,
        *,
        sync_ms: int = 3,
        skew_ms: int = 0,
        **chances: float,
    ) -> None:
        self.skew_ms = skew_ms
        faults = Faults(
            delay=(MS // 5, 5 * MS), slow_delay=(MS, 300 * MS), sync=(MS // 5, sync_ms * MS), **chances
        )
        super().__init__(seed, nodes, options, faults=faults)

    def context(self, node: Node) -> CoreContext:
        return msgspec.structs.replace(super().context(node), may_be_old_copy=self.may_be_old_copy)

    def set_clocks(self, node: Node) -> None:
        node.clock_ms = self.random.between(-self.skew_ms, self.skew_ms)

    def on_input(self, node: Node) -> None:
        """Schedule the end of the turn, so that inputs arriving until then join it."""
        if not node.turn_scheduled:
            node.turn_scheduled = True
            incarnation = node.incarnation

            def end() -> None:
                if node.incarnation == incarnation:
                    node.turn_scheduled = False
                    self.end_turn(node)

            self.after(self.random.below(MS // 2), end)

    def ask(
        self,
        number: int,
        commands: list[list[bytes]],
        answer: Callable[[Outcome], None],
        *,
        writes: bool,
        token: bytes = b"",
        level: str = "causal",
        timeout_ms: int = 500,
    ) -> None:
        payload = payload_of(2, commands)
        operation = KeyOperation(key=commands[0][1], payload=payload, writes=writes, level=level, token=token)
        self.submit(number, operation, answer, timeout_ms * MS)

    def do(self, number: int, *words: str, writes: bool = True, **how: Any) -> Outcome:
        """Run one command to completion and return its outcome."""
        command = [word.encode() for word in words]
        return self.answered(lambda answer: self.ask(number, [command], answer, writes=writes, **how))

    def read(self, number: int, key: str, **how: Any) -> bytes:
        outcome = self.do(number, "GET", key, writes=False, **how)
        assert isinstance(outcome, Answered), outcome
        return outcome.reply

    def digest(self, number: int) -> dict[bytes, bytes]:
        """Return the client-visible value of every key on this node."""
        lattices, found = CrdtSemantics(), {}
        for _, key, cell in self.nodes[number].disk.walk():
            if key[:1] == b"k":
                state = self[number].client_value(cell)
                value = None if state is None else lattices.value(state)
                if value is not None:
                    found[key[1:]] = value
        return found
